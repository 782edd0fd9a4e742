// The page of a queue: its diagnosis, charts, messages, consumers and settings.

import { Fragment, useState } from "react";
import { Link, useNavigate, useParams } from "react-router";
import { useApi } from "../../api/queries";
import type { DescribeGroupResponse, QueueActivity, QueueSubject } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Explanation } from "../../parts/Explanation";
import { Form } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Page, Section, Tabs } from "../../parts/Page";
import { type Edits, Settings, wordsOf } from "../../parts/Settings";
import { useUrl } from "../../parts/url";
import { declared, escaped, PROTOCOLS, queueName, unescaped } from "../../text/names";
import { number, sum } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { QueueConsumers } from "../connections/consumers";
import { DeadLetters } from "./DeadLetters";
import { Messages, type Shown, STATES } from "./Messages";
import { QueueCharts } from "./QueueCharts";

/** `done` also counts the messages that were skipped, purged, dropped or dead-lettered to another queue. */
function outcomesOf({ partitions }: DescribeGroupResponse): string {
  const removed = sum(partitions, (part) => Math.max(0, Number(part.done) - Number(part.acked)));
  const acknowledged = `${number(sum(partitions, (part) => part.acked))} acknowledged`;
  return removed ? `${acknowledged} · ${number(removed)} removed without an acknowledgement` : acknowledged;
}

export function QueuePage() {
  const { topic: written = "", group = "", tab } = useParams();
  const topic = escaped(written);
  const query = useApi("Queue.DescribeGroup", { topic, group });
  const listed = useApi("Monitoring.ListQueueActivity", { topic, nameContains: group }).data;
  const activity = listed?.queues.find((one) => one.group === group);
  const sources = activity?.deadLetterSources ?? [];
  const { policy, operatorPolicy } = query.data?.group ?? {};
  const kind = activity?.isShareGroup ? "Kafka share group" : "Queue group";
  const about = (
    <>
      {activity?.declaredName ? `${PROTOCOLS[group]} queue` : kind} on topic{" "}
      <Link to={paths.topic(topic)}>{unescaped(topic)}</Link>
      {query.data && ` · ${outcomesOf(query.data)}`}
      {policy && ` · policy ${policy}`}
      {operatorPolicy && ` · operator policy ${operatorPolicy}`}
      {sources.length > 0 && " · receives the dead letters of "}
      {sources.map((source, position) => (
        <Fragment key={`${source.topic}/${source.group}`}>
          {position > 0 && ", "}
          <Link to={paths.queue(source.topic, source.group)}>{queueName(source)}</Link>
        </Fragment>
      ))}
    </>
  );
  return (
    <Page
      title={declared(topic, activity?.declaredName ?? "") || group}
      about={about}
      command={raftmq("queue describe", topic, group)}
    >
      <Loaded query={query}>
        {(described) => (
          <Queue key={group} queue={{ topic, group }} described={described} activity={activity} tab={tab} />
        )}
      </Loaded>
    </Page>
  );
}

interface Props {
  queue: QueueSubject;
  described: DescribeGroupResponse;
  activity?: QueueActivity;
  tab?: string;
}

function Queue({ queue, described, activity, tab }: Props) {
  const [isSettings, isConsumers] = [tab === "settings", tab === "consumers"];
  const isMessages = !isSettings && !isConsumers;
  const { partitions } = described;
  const counts: Record<Shown, number> = {
    parked: sum(partitions, (part) => part.parked),
    ready: sum(partitions, (part) => Number(part.ready) + Number(part.unseen) + Number(part.waiting)),
    leased: sum(partitions, (part) => part.leased),
    delayed: sum(partitions, (part) => part.delayed),
  };
  const states = Object.keys(STATES) as Shown[];
  const [initial] = useState(states.find((state) => counts[state]) ?? "ready");
  const asked = useUrl().get("state");
  const state = states.find((one) => one === asked) ?? initial;
  const isPaused = Boolean(described.group?.settings?.paused);
  const page = paths.queue(queue.topic, queue.group);
  const hasChartsLast = initial === "parked"; // so that the dead letters are in view
  return (
    <>
      <Explanation of={{ queue }} isBrief />
      {!hasChartsLast && <QueueCharts queue={queue} />}
      <div className="actions tabbed">
        <Tabs
          label="Queue sections"
          tabs={[
            ...states.map((one) => ({
              name: `${STATES[one]} ${number(counts[one])}`,
              to: `${page}?state=${one}`,
              isOpen: isMessages && one === state,
            })),
            { name: `Consumers ${activity?.consumers ?? ""}`, to: `${page}/consumers`, isOpen: isConsumers },
            { name: "Settings", to: `${page}/settings`, isOpen: isSettings },
          ]}
        />
        {counts.ready > 0 && activity?.deadLetterSources.some((source) => source.removes) && (
          <PlanButton name="Move back" change={{ moveBack: { ...queue, allowDuplicates: true } }} />
        )}
        {partitions.some((part) => part.breakerOpenUntil || part.breakerTrying) && (
          <PlanButton name="Close circuit breaker" change={{ closeBreaker: queue }} />
        )}
        <PlanButton
          name={isPaused ? "Resume" : "Pause"}
          change={{ alterQueueGroup: { ...queue, settings: [`paused=${!isPaused}`] } }}
        />
      </div>
      {isConsumers && <QueueConsumers queue={queue} />}
      {isSettings && described.group?.effectiveSettings && (
        <p className="note">A policy overrides some of these settings. Run "raftmq queue describe" to see which.</p>
      )}
      {isSettings && <QueueSettings queue={queue} />}
      {isMessages && state === "parked" && counts.parked > 0 && <DeadLetters queue={queue} count={counts.parked} />}
      {isMessages && <Messages queue={queue} state={state} total={counts[state]} />}
      {hasChartsLast && <QueueCharts queue={queue} />}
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
          <PlanButton
            name="Save"
            change={{ alterQueueGroup: { ...queue, settings } }}
            disabled={!settings.length}
            done={() => setEdits({})}
          />
        </div>
      </Form>
      <Section title="Purge or delete">
        <div className="actions">
          <PlanButton name="Purge" change={{ purge: queue }} />
          <PlanButton
            name="Delete"
            change={["amqp", "sqs"].includes(queue.group) ? { deleteQueue: queue } : { deleteQueueGroup: queue }}
            done={() => navigate("/queues")}
          />
        </div>
      </Section>
    </>
  );
}
