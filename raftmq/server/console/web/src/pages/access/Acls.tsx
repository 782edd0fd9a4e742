// The list of ACLs, with forms to add and remove them.

import { useState } from "react";
import { Link } from "react-router";
import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import type { AccessOperation, AccessRule, ResourceKind } from "../../api/schema";
import { type Action, ConfirmButton } from "../../parts/Confirmation";
import { Filter, Form, Input, Select, useFields } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Empty } from "../../parts/Page";
import { FormOpener, FormPanel } from "../../parts/Panel";
import { useUrl } from "../../parts/url";
import { escapedAclName } from "../../text/names";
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
  const url = useUrl();
  const [filter, only] = [(url.get("name") ?? "").toLowerCase(), url.get("user")];
  return (
    <>
      <div className="toolbar">
        <Filter name="name" label="Filter" />
        {only !== undefined && (
          <p>
            Only the ACLs of {only}. <Link to={url.changed({ user: undefined })}>Show all</Link>
          </p>
        )}
        <FormOpener>New ACL</FormOpener>
      </div>
      <Loaded query={useApi("Access.ListRules", { includeBindings: true }, { every: 15 })}>
        {({ rules, areEnforced, administrators }) => {
          const matching = rules
            .filter(({ user, name }) => (only ?? user) === user && `${user} ${name}`.toLowerCase().includes(filter))
            .flatMap(byEffect);
          return (
            <div className="stack">
              {areEnforced ? (
                <p className="soft">
                  Anything that no ACL allows is denied, except to the administrators in cluster.yml:{" "}
                  {administrators.join(", ")}.
                </p>
              ) : (
                <p className="note">ACLs are not enforced, because cluster.yml has no "permissions" section.</p>
              )}
              {matching.length > 0 ? (
                <ul className="alerts acls" aria-label="ACLs">
                  {matching.slice(0, SHOWN).map((rule) => (
                    <Rule
                      key={JSON.stringify([rule.user, rule.resource, rule.name, rule.deny.length > 0])}
                      rule={rule}
                    />
                  ))}
                </ul>
              ) : (
                <Empty title={filter || only ? "No ACL matches the filter" : "No ACLs yet"} />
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

/** Split a rule into what it allows and what it denies, so that taking access away never grants any. */
const byEffect = (rule: AccessRule) =>
  [
    { ...rule, deny: [] },
    { ...rule, allow: [] },
  ].filter(({ allow, deny }) => allow.length || deny.length);

function Rule({ rule }: { rule: AccessRule }) {
  const isDenial = rule.deny.length > 0;
  const kind = word(rule.resource, "RESOURCE_KIND_");
  const operations = listed([...rule.allow, ...rule.deny]).replaceAll(" ", "");
  const prepare = async (): Promise<Action> => ({
    summary: `This ACL of ${userOf(rule)} will be removed: ${permissionsOf(rule)}.`,
    details: [
      isDenial
        ? "Other ACLs may then allow these operations."
        : "Streams and long polls that are no longer allowed will end.",
    ],
    losesData: false,
    command: raftmq(
      "acl revoke",
      rule.user,
      operations,
      `--${kind}`,
      kind !== "cluster" && rule.name,
      isDenial && "--denied",
    ),
    run: async () => {
      await call("Access.RemoveRules", { rules: [rule] });
      return "Removed the ACL.";
    },
  });
  return (
    <li className="actions">
      <div className="what">
        <b>{userOf(rule)}</b>
        <p>{permissionsOf(rule)}</p>
      </div>
      <ConfirmButton name="Remove" className="quiet" about={rule} prepare={prepare} />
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
    name: isCluster ? "*" : resource === "group" ? name : escapedAclName(name),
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
