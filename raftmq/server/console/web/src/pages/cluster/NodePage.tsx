// One node: how it is and why, its last hour, and draining it. As "all": why the cluster is as it is.

import { useNavigate, useParams } from "react-router";
import { useAnswer } from "../../api/queries";
import { Explanation } from "../../parts/Explanation";
import { Page } from "../../parts/Page";
import { Ask } from "../../parts/Question";
import { LastHour } from "../overview/LastHour";

export function NodePage() {
  const nodeId = Number(useParams().id);
  return nodeId ? (
    <OneNode nodeId={nodeId} />
  ) : (
    <Page title="The cluster" command="raftmq explain cluster">
      <Explanation of={{}} />
    </Page>
  );
}

function OneNode({ nodeId }: { nodeId: number }) {
  const navigate = useNavigate();
  const history = useAnswer("Monitoring.GetHistory", { nodeId }, { every: 20 }).data?.history;
  const cluster = useAnswer("Cluster.DescribeCluster", { withoutTopics: true }, { every: 20 }).data;
  const node = cluster?.nodes.find(({ info }) => info?.nodeId === nodeId);
  const done = () => navigate("/operations");
  return (
    <Page
      title={`Node ${nodeId}`}
      about={node?.info && `${node.info.host}:${node.info.port}${node.info.rack && ` · rack ${node.info.rack}`}`}
      command={`raftmq explain node ${nodeId}`}
    >
      <Explanation of={{ nodeId }} />
      {node && (
        <div className="actions">
          {node.leaving ? (
            <Ask name="Take back" change={{ addNode: { nodeId } }} done={done} />
          ) : (
            <Ask name="Drain" change={{ drainNode: { nodeId } }} done={done} />
          )}
        </div>
      )}
      {history && <LastHour history={history} />}
    </Page>
  );
}
