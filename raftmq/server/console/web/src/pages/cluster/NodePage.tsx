// The page of a node: its diagnosis, its charts and the drain button. The id "all" shows the cluster's diagnosis.

import { useNavigate, useParams } from "react-router";
import { useApi } from "../../api/queries";
import { PlanButton } from "../../parts/Confirmation";
import { Explanation } from "../../parts/Explanation";
import { Page } from "../../parts/Page";
import { LastHour } from "../overview/LastHour";

export function NodePage() {
  const nodeId = Number(useParams().id);
  return nodeId ? (
    <OneNode nodeId={nodeId} />
  ) : (
    <Page title="Cluster" command="raftmq explain cluster">
      <Explanation of={{}} />
    </Page>
  );
}

function OneNode({ nodeId }: { nodeId: number }) {
  const navigate = useNavigate();
  const history = useApi("Monitoring.GetHistory", { nodeId }, { every: 20 }).data?.history;
  const cluster = useApi("Cluster.DescribeCluster", { withoutTopics: true }).data;
  const node = cluster?.nodes.find(({ info }) => info?.nodeId === nodeId);
  const done = () => navigate("/operations");
  return (
    <Page
      title={`Node ${nodeId}`}
      about={node?.info && `${node.info.host}:${node.info.port}${node.info.rack && ` · rack ${node.info.rack}`}`}
      command={`raftmq explain node ${nodeId}`}
    >
      <Explanation of={{ nodeId }} />
      {node && !node.leaving && (
        <div className="actions">
          <PlanButton name="Drain" change={{ drainNode: { nodeId } }} done={done} />
        </div>
      )}
      {history && <LastHour history={history} />}
    </Page>
  );
}
