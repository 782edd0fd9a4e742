// The list of users, with forms to add one, change a password and delete a user.

import { useState } from "react";
import { Link } from "react-router";
import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import { type Action, ConfirmButton } from "../../parts/Confirmation";
import { Filter, Form, Input } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Empty } from "../../parts/Page";
import { FormOpener, FormPanel, Panel } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { count, number } from "../../text/numbers";
import { raftmq } from "../../text/shell";
import { verifiersOf } from "./scram";

const SHOWN = 200;
const PASSWORD_LENGTH_MIN = 8;

interface Row {
  name: string;
  rules: number;
  isAdministrator: boolean;
}

const COLUMNS: Column<Row>[] = [
  { name: "User", className: "fill", cell: (row) => row.name, sort: (row) => row.name },
  { name: "Role", cell: (row) => (row.isAdministrator ? "administrator" : "user") },
  {
    name: "ACLs",
    className: "n",
    cell: ({ name, rules }) => <Link to={`/access/acls?${new URLSearchParams({ name })}`}>{number(rules)}</Link>,
    sort: (row) => row.rules,
  },
];

export function Users() {
  const url = useUrl();
  const [filter, open] = [url.get("name") ?? "", url.get("open")];
  const acls = useApi("Access.ListRules", { includeBindings: true }, { every: 15 }).data;
  return (
    <>
      {acls && !acls.areEnforced && (
        <p className="note">
          ACLs are not enforced and no login is required, because cluster.yml has no "permissions" section.
        </p>
      )}
      <div className="toolbar">
        <Filter name="name" label="Filter" />
        {!open && <FormOpener>New user</FormOpener>}
      </div>
      <Loaded query={useApi("Access.ListUsers", {}, { every: 15 })}>
        {({ users }) => {
          const matching = users.filter(({ name }) => name.toLowerCase().includes(filter.toLowerCase()));
          const rows = matching.slice(0, SHOWN).map(({ name }) => ({
            name,
            rules: acls?.rules.filter(({ user }) => user === name).length ?? 0,
            isAdministrator: acls?.administrators.includes(name) ?? false,
          }));
          if (!rows.length) {
            return (
              <Empty title={filter ? "No user matches the filter" : "No users yet"}>
                This list has the users with a password or an access key. Users with a certificate need no entry.
              </Empty>
            );
          }
          return (
            <div className="stack">
              <Table
                label="Users"
                columns={COLUMNS}
                rows={rows}
                id={(row) => row.name}
                to={(row) => url.changed({ open: row.name })}
                open={open ?? null}
              />
              {matching.length > SHOWN && (
                <p className="soft">Not shown: {count(matching.length - SHOWN, "more user")}. Use the filter.</p>
              )}
            </div>
          );
        }}
      </Loaded>
      {open ? (
        <Panel title={`User ${open}`} closed={url.changed({ open: undefined })}>
          <PasswordForm key={open} existing={open} />
          <DeleteUser name={open} done={() => url.set({ open: undefined })} />
        </Panel>
      ) : (
        <FormPanel title="New user">
          <PasswordForm />
        </FormPanel>
      )}
    </>
  );
}

/** The form that creates a user, or changes the password of the `existing` one. */
function PasswordForm({ existing }: { existing?: string }) {
  const [typed, setTyped] = useState("");
  const [password, setPassword] = useState("");
  const name = existing ?? typed;
  const prepare = async (): Promise<Action> => {
    const verifiers = await verifiersOf(password);
    return {
      summary: existing ? `The password of ${name} will be changed.` : `User ${name} will be created.`,
      details: [
        existing
          ? "The user's sessions and password-authenticated connections will end."
          : "Where ACLs are enforced, the user can do only what they allow.",
      ],
      losesData: false,
      command: raftmq(existing ? "user password" : "user add", name),
      run: async () => {
        await call("Access.SetUser", { name, verifiers, replace: Boolean(existing) });
        return existing ? `Changed the password of ${name}.` : `Created user ${name}.`;
      },
    };
  };
  const clear = () => {
    setTyped("");
    setPassword("");
  };
  return (
    <Form>
      {!existing && <Input label="Name" required value={typed} set={setTyped} />}
      <Input
        label={existing ? "New password" : "Password"}
        type="password"
        autoComplete="new-password"
        required
        minLength={PASSWORD_LENGTH_MIN}
        value={password}
        set={setPassword}
      />
      <div className="actions">
        <ConfirmButton name={existing ? "Change password" : "Create"} about={name} prepare={prepare} done={clear} />
      </div>
    </Form>
  );
}

function DeleteUser({ name, done }: { name: string; done: () => void }) {
  const prepare = async (): Promise<Action> => ({
    summary: `User ${name} will be deleted, with their sessions, access keys and allow rules.`,
    details: ["Deny rules are kept, because a certificate or a token can have the same name."],
    losesData: true,
    command: raftmq("user delete", name),
    run: async () => {
      await call("Access.DeleteUser", { name });
      return `Deleted user ${name}.`;
    },
  });
  return (
    <div className="actions">
      <ConfirmButton name="Delete user" about={name} prepare={prepare} done={done} />
    </div>
  );
}
