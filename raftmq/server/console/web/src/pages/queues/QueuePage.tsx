// One queue group: how it is and why, its dead letters and other messages, and its settings.

import { useState } from "react";
import { Link, useNavigate, useParams } from "react-router";
import { useAnswer } from "../../api/queries";
import type { DescribeGroupResponse, QueueSubject } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Explanation } from "../../parts/Explanation";
import { Form } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Page, Part, Tabs } from "../../parts/Page";
import { Ask } from "../../parts/Question";
import { type Edits, Settings, wordsOf } from "../../parts/Settings";
import { number, sum } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { DeadLetters } from "./DeadLetters";
import { Messages, type Shown, STATES } from "./Messages";

export function QueuePage() {
  const { topic = "", group = "", tab } = useParams();
  const query = useAnswer("Queue.DescribeGroup", { topic, group });
  const listed = useAnswer(
    "Monitoring.ListTopicActivity",
    { topics: [topic] },
    { every: 0, enabled: group === "amqp" },
  );
  const about = (
    <>
      Queue group of <Link to={paths.topic(topic)}>{topic}</Link>
      {query.data && ` · ${number(sum(query.data.partitions, (part) => part.done))} done`}
    </>
  );
  return (
    <Page
      title={listed.data?.topics[0]?.declaredName || group}
      about={about}
      command={raftmq("queue describe", topic, group)}
    >
      <Loaded query={query}>
        {(described) => (
          <Queue key={group} queue={{ topic, group }} described={described} isSettings={tab === "settings"} />
        )}
      </Loaded>
    </Page>
  );
}

function Queue({
  queue,
  described,
  isSettings,
}: {
  queue: QueueSubject;
  described: DescribeGroupResponse;
  isSettings: boolean;
}) {
  const { partitions } = described;
  const counts: Record<Shown, number> = {
    parked: sum(partitions, (part) => part.parked),
    ready: sum(partitions, (part) => Number(part.ready) + Number(part.unseen) + Number(part.waiting)),
    leased: sum(partitions, (part) => part.leased),
    delayed: sum(partitions, (part) => part.delayed),
  };
  const states = Object.keys(STATES) as Shown[];
  const [usual] = useState(states.find((state) => counts[state]) ?? "ready");
  const asked = useAddress().get("state");
  const state = states.find((one) => one === asked) ?? usual;
  const isPaused = Boolean(described.group?.settings?.paused);
  const page = paths.queue(queue.topic, queue.group);
  return (
    <>
      <Explanation of={{ queue }} isBrief />
      <div className="actions tabbed">
        <Tabs
          label="Of this queue group"
          tabs={[
            ...states.map((one) => ({
              name: `${STATES[one]} ${number(counts[one])}`,
              to: `${page}?state=${one}`,
              isOpen: !isSettings && one === state,
            })),
            { name: "Settings", to: `${page}/settings`, isOpen: isSettings },
          ]}
        />
        {partitions.some((part) => part.breakerOpenUntil || part.breakerTrying) && (
          <Ask name="Close breaker" change={{ closeBreaker: queue }} />
        )}
        <Ask
          name={isPaused ? "Resume" : "Pause"}
          change={{ alterQueueGroup: { ...queue, settings: [`paused=${!isPaused}`] } }}
        />
      </div>
      {isSettings && <QueueSettings queue={queue} />}
      {!isSettings && state === "parked" && counts.parked > 0 && <DeadLetters queue={queue} count={counts.parked} />}
      {!isSettings && <Messages queue={queue} state={state} />}
    </>
  );
}

function QueueSettings({ queue }: { queue: QueueSubject }) {
  const navigate = useNavigate();
  const [edits, setEdits] = useState<Edits>({});
  const settings = wordsOf(edits);
  return (
    <>
      <Form>
        <Settings of={{ ...queue, ofQueueGroups: true }} edits={edits} set={setEdits} />
        <div className="actions saving">
          <Ask
            name="Save"
            change={{ alterQueueGroup: { ...queue, settings } }}
            disabled={!settings.length}
            done={() => setEdits({})}
          />
        </div>
      </Form>
      <Part title="Purge or delete">
        <div className="actions">
          <Ask name="Purge" change={{ purge: queue }} />
          <Ask name="Delete" change={{ deleteQueueGroup: queue }} done={() => navigate("/queues")} />
        </div>
      </Part>
    </>
  );
}
