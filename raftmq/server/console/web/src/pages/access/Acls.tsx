// The list of ACLs, with forms to add and remove them.

import { useState } from "react";
import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import type { AccessOperation, AccessRule, ResourceKind } from "../../api/schema";
import { type Action, ConfirmButton } from "../../parts/Confirmation";
import { Filter, Form, Input, Select, useFields } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Empty } from "../../parts/Page";
import { FormOpener, FormPanel } from "../../parts/Panel";
import { useUrl } from "../../parts/url";
import { count, word } from "../../text/numbers";
import { raftmq } from "../../text/shell";

const SHOWN = 200;
const OPERATIONS = ["read", "write", "create", "alter", "delete", "describe"];
const RESOURCES = ["topic", "group", "exchange", "binding", "cluster"];

const listed = (operations: AccessOperation[]) => operations.map((one) => word(one, "ACCESS_OPERATION_")).join(", ");
const userOf = ({ user }: AccessRule) => (user === "*" ? "all users" : user);

/** Describe a rule without its user, such as "allow read, write on topic orders". */
export function permissionsOf({ resource, name, allow, deny }: AccessRule): string {
  const kind = word(resource, "RESOURCE_KIND_");
  const effects = [allow.length > 0 && `allow ${listed(allow)}`, deny.length > 0 && `deny ${listed(deny)}`];
  return `${effects.filter(Boolean).join("; ")} on ${kind === "cluster" ? "the cluster" : `${kind} ${name}`}`;
}

export function Acls() {
  const filter = (useUrl().get("name") ?? "").toLowerCase();
  return (
    <>
      <div className="toolbar">
        <Filter name="name" label="Filter" />
        <FormOpener>New ACL</FormOpener>
      </div>
      <Loaded query={useApi("Access.ListRules", { includeBindings: true }, { every: 15 })}>
        {({ rules, areEnforced, administrators }) => {
          const matching = rules.filter(({ user, name }) => `${user} ${name}`.toLowerCase().includes(filter));
          return (
            <div className="stack">
              {areEnforced ? (
                <p className="soft">
                  Anything that no ACL allows is denied, except to the administrators: {administrators.join(", ")}.
                </p>
              ) : (
                <p className="note">ACLs are not enforced, because cluster.yml has no "permissions" section.</p>
              )}
              {matching.length > 0 ? (
                <ul className="alerts acls" aria-label="ACLs">
                  {matching.slice(0, SHOWN).map((rule) => (
                    <Rule key={JSON.stringify([rule.user, rule.resource, rule.name])} rule={rule} />
                  ))}
                </ul>
              ) : (
                <Empty title={filter ? "No ACL matches the filter" : "No ACLs yet"} />
              )}
              {matching.length > SHOWN && (
                <p className="soft">Not shown: {count(matching.length - SHOWN, "more ACL")}. Use the filter.</p>
              )}
            </div>
          );
        }}
      </Loaded>
      <FormPanel title="New ACL">
        <NewAcl />
      </FormPanel>
    </>
  );
}

function Rule({ rule }: { rule: AccessRule }) {
  // Permissions and denials are removed separately, so that taking access away never grants any.
  const remove = (part: AccessRule, effect: string) => async (): Promise<Action> => ({
    summary: `This ACL of ${userOf(rule)} will be removed: ${permissionsOf(part)}.`,
    details: [effect],
    losesData: false,
    command: "",
    run: async () => {
      await call("Access.RemoveRules", { rules: [part] });
      return "Removed the ACL.";
    },
  });
  const revoke = remove({ ...rule, deny: [] }, "Streams and long polls that are no longer allowed will end.");
  const lift = remove({ ...rule, allow: [] }, "Other ACLs may then allow these operations.");
  return (
    <li className="actions">
      <div className="what">
        <b>{userOf(rule)}</b>
        <p>{permissionsOf(rule)}</p>
      </div>
      {rule.allow.length > 0 && <ConfirmButton name="Remove" className="quiet" about={rule} prepare={revoke} />}
      {rule.deny.length > 0 && <ConfirmButton name="Remove denial" className="quiet" about={rule} prepare={lift} />}
    </li>
  );
}

function NewAcl() {
  const [{ user, effect, resource, name }, field] = useFields({
    user: "",
    effect: "allow",
    resource: "topic",
    name: "",
  });
  const [selected, setSelected] = useState(["read"]);
  const operations = OPERATIONS.filter((one) => selected.includes(one));
  const isCluster = resource === "cluster";
  const rule: AccessRule = {
    user,
    resource: `RESOURCE_KIND_${resource.toUpperCase()}` as ResourceKind,
    name: isCluster ? "*" : name,
    allow: [],
    deny: [],
    [effect]: operations.map((one) => `ACCESS_OPERATION_${one.toUpperCase()}`),
  };
  const prepare = async (): Promise<Action> => ({
    summary: `This ACL will be added for ${userOf(rule)}: ${permissionsOf(rule)}.`,
    details: [],
    losesData: false,
    command: raftmq(`acl ${effect}`, user, operations.join(","), `--${resource}`, !isCluster && name),
    run: async () => {
      await call("Access.AddRules", { rules: [rule] });
      return "Added the ACL.";
    },
  });
  const toggle = (one: string) =>
    setSelected(selected.includes(one) ? selected.filter((other) => other !== one) : [...selected, one]);
  return (
    <Form>
      <Input label="User" required placeholder="a name, or * for all users" {...field("user")} />
      <div className="pair">
        <Select label="Effect" choices={["allow", "deny"]} {...field("effect")} />
        <Select label="Resource type" choices={RESOURCES} {...field("resource")} />
      </div>
      {!isCluster && <Input label="Resource name" required placeholder="orders, orders.* or *" {...field("name")} />}
      <fieldset className="checkboxes">
        <legend>Operations</legend>
        {OPERATIONS.map((one) => (
          <label key={one}>
            <input type="checkbox" checked={selected.includes(one)} onChange={() => toggle(one)} /> {one}
          </label>
        ))}
      </fieldset>
      <div className="actions">
        <ConfirmButton name="Add ACL" about={rule} prepare={prepare} disabled={!operations.length} />
      </div>
    </Form>
  );
}
