// The page of users and ACLs.

import { useParams } from "react-router";
import { Page, Tabs } from "../../parts/Page";
import { Acls } from "./Acls";
import { Users } from "./Users";

export function Access() {
  const isAcls = useParams().tab === "acls";
  return (
    <Page title="Users and ACLs" command={isAcls ? "raftmq acl list" : "raftmq user list"}>
      <Tabs
        label="Access sections"
        tabs={[
          { name: "Users", to: "/access", isOpen: !isAcls },
          { name: "ACLs", to: "/access/acls", isOpen: isAcls },
        ]}
      />
      {isAcls ? <Acls /> : <Users />}
    </Page>
  );
}
