// The current user's name, groups, roles and ACLs, and whom to ask for more.

import { type Account, useApi, useSession } from "../../api/queries";
import { loginDetailsOf } from "../../frame/openid";
import { Empty, Facts, Page } from "../../parts/Page";
import { roleOf } from "../../text/roles";
import { permissionsOf } from "./Acls";

export function AccountPage() {
  const session = useSession().data;
  return (
    <Page title="Your account" command="raftmq whoami">
      {session?.account ? (
        <Details user={session.user} account={session.account} />
      ) : (
        <p className="note">ACLs are not enforced, because cluster.yml has no "permissions" section.</p>
      )}
    </Page>
  );
}

function Details({
  user,
  account: { isAdministrator, grants, startPage, contact },
}: {
  user: string;
  account: Account;
}) {
  const acls = useApi("Access.ListRules", { user, includeBindings: true }, { every: 15 });
  const login = loginDetailsOf(user);
  const groups = login?.groups ?? [...new Set(grants.map((grant) => grant.members_of))];
  const roles = [
    ...(isAdministrator && !grants.some(({ role }) => role === "administrator") ? ["administrator"] : []),
    ...grants.map((grant) => `${roleOf(grant)}, as a member of ${grant.members_of}`),
  ];
  return (
    <div className="stack">
      {startPage === "/account" && (
        <Empty title="You have no access to this cluster yet">
          Ask an administrator{contact && ` (${contact})`} for a role, and give them the user name and groups below.
          After your groups have changed, log in again.
        </Empty>
      )}
      {login?.warning && <p className="note">Your groups are unknown, because {login.warning}.</p>}
      <Facts
        of={[
          ["User name", user],
          ["Groups", groups.join(", ") || "none"],
          ["Roles", lines(roles)],
          ["ACLs", acls.data ? lines(acls.data.rules.map(permissionsOf)) : (acls.error?.message ?? "Loading …")],
        ]}
      />
    </div>
  );
}

const lines = (texts: string[]) =>
  texts.length ? [...new Set(texts)].map((text) => <p key={text}>{text}</p>) : "none";
