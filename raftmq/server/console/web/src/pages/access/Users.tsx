// The list of users, with forms to add one, change a password and delete a user.

import { useState } from "react";
import { Link } from "react-router";
import { call } from "../../api/client";
import { useApi, useSession } from "../../api/queries";
import type { User } from "../../api/schema";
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

type Row = User & { rules: number };

const COLUMNS: Column<Row>[] = [
  { name: "User", className: "fill", cell: (row) => row.name, sort: (row) => row.name },
  { name: "Role", cell: (row) => (row.isAdministrator ? "administrator" : "user") },
  {
    name: "ACLs",
    className: "n",
    cell: ({ name, rules }) => <Link to={`/access/acls?${new URLSearchParams({ user: name })}`}>{number(rules)}</Link>,
    sort: (row) => row.rules,
  },
];

export function Users() {
  const url = useUrl();
  const [filter, open] = [url.get("name") ?? "", url.get("open")];
  const acls = useApi("Access.ListRules", { includeBindings: true }, { every: 15 }).data;
  const query = useApi("Access.ListUsers", {}, { every: 15 });
  const opened = query.data?.users.find(({ name }) => name === open);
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
      <Loaded query={query}>
        {({ users }) => {
          const matching = users.filter(({ name }) => name.toLowerCase().includes(filter.toLowerCase()));
          const rows = matching.slice(0, SHOWN).map((user) => ({
            ...user,
            rules: acls?.rules.filter((rule) => rule.user === user.name).length ?? 0,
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
          {opened ? (
            <>
              <PasswordForm key={open} existing={opened} />
              <DeleteUser user={opened} done={() => url.set({ open: undefined })} />
            </>
          ) : (
            query.data && <p>There is no such user.</p>
          )}
        </Panel>
      ) : (
        <FormPanel title="New user">
          <PasswordForm />
        </FormPanel>
      )}
    </>
  );
}

/** The form that creates a user, or sets the password of the `existing` one. */
function PasswordForm({ existing }: { existing?: User }) {
  const [typed, setTyped] = useState("");
  const [password, setPassword] = useState("");
  const name = existing?.name ?? typed;
  const replace = existing?.hasPassword ?? false;
  const isOwn = useSession().data?.user === name;
  const [action, summary, outcome] = replace
    ? ["Change password", `The password of ${name} will be changed.`, `Changed the password of ${name}.`]
    : existing
      ? [
          "Set password",
          `User ${name} will get a password, and keep their access keys.`,
          `Set the password of ${name}.`,
        ]
      : ["Create", `User ${name} will be created.`, `Created user ${name}.`];
  const prepare = async (): Promise<Action> => {
    const verifiers = await verifiersOf(password);
    return {
      summary,
      details: [
        replace
          ? "The user's sessions and password-authenticated connections will end."
          : "Where ACLs are enforced, the user can do only what they allow.",
      ],
      losesData: false,
      command: raftmq(replace ? "user password" : "user add", name),
      run: async () => {
        await call("Access.SetUser", { name, verifiers, replace });
        return outcome;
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
        <ConfirmButton name={action} needsNoPermission={isOwn && replace} about={name} prepare={prepare} done={clear} />
      </div>
    </Form>
  );
}

function DeleteUser({ user: { name, isAdministrator }, done }: { user: User; done: () => void }) {
  const isOwn = useSession().data?.user === name;
  const prepare = async (): Promise<Action> => ({
    summary: `User ${name} will be deleted, with their sessions, access keys and allow rules.`,
    details: [
      ...(isOwn
        ? ["Warning: this is your own account. You will be logged out, and cannot log in with this password again."]
        : []),
      ...(isAdministrator ? ["Warning: this user is an administrator. Make sure that another one can log in."] : []),
      "Deny rules are kept, because a certificate or a token can have the same name.",
    ],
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
