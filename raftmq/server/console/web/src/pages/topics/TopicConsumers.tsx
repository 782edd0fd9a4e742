// The consumer groups and queue groups of a topic.

import { useApi } from "../../api/queries";
import { Loaded } from "../../parts/Loaded";
import { Section } from "../../parts/Page";
import { FormOpener } from "../../parts/Panel";
import { GroupTable, NoGroups } from "../groups/Groups";
import { NewQueueGroup } from "../queues/NewQueueGroup";
import { NoQueues, QueueTable } from "../queues/Queues";

export function TopicConsumers({ topic }: { topic: string }) {
  const groups = useApi(
    "Monitoring.ListGroupActivity",
    { topic, sortBy: "lag_time", descending: true, limit: 1000 },
    { every: 10 },
  );
  const queues = useApi("Monitoring.ListQueueActivity", { topic, limit: 1000 }, { every: 10 });
  return (
    <>
      <Section title="Consumer groups">
        <Loaded query={groups}>
          {(response) => (response.total ? <GroupTable groups={response.groups} /> : <NoGroups topic={topic} />)}
        </Loaded>
      </Section>
      <Section title="Queue groups" beside={<FormOpener>New queue group</FormOpener>}>
        <Loaded query={queues}>
          {(response) => (response.total ? <QueueTable queues={response.queues} /> : <NoQueues topic={topic} />)}
        </Loaded>
      </Section>
      <NewQueueGroup topic={topic} />
    </>
  );
}
