// The consumer groups and queue groups of a topic.

import { useAnswer } from "../../api/queries";
import { Loaded } from "../../parts/Loaded";
import { Part } from "../../parts/Page";
import { FormOpener } from "../../parts/Panel";
import { GroupTable, NoGroups } from "../groups/Groups";
import { NewQueueGroup } from "../queues/NewQueueGroup";
import { NoQueues, QueueTable } from "../queues/Queues";

export function Readers({ topic }: { topic: string }) {
  const groups = useAnswer(
    "Monitoring.ListGroupActivity",
    { topic, sortBy: "lag_time", descending: true, limit: 1000 },
    { every: 10 },
  );
  const queues = useAnswer("Monitoring.ListQueueActivity", { topic, limit: 1000 }, { every: 10 });
  return (
    <>
      <Part title="Consumer groups">
        <Loaded query={groups}>
          {(answer) => (answer.total ? <GroupTable groups={answer.groups} /> : <NoGroups topic={topic} />)}
        </Loaded>
      </Part>
      <Part title="Queue groups" beside={<FormOpener>New queue group</FormOpener>}>
        <Loaded query={queues}>
          {(answer) => (answer.total ? <QueueTable queues={answer.queues} /> : <NoQueues topic={topic} />)}
        </Loaded>
      </Part>
      <NewQueueGroup topic={topic} />
    </>
  );
}
