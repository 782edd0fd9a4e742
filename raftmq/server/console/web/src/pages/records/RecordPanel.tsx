// The side panel that fetches and shows a complete record.

import { useState } from "react";
import { useApi, useIsReadOnly } from "../../api/queries";
import type { TopicInfo } from "../../api/schema";
import { Loaded } from "../../parts/Loaded";
import { Time } from "../../parts/Page";
import { Panel } from "../../parts/Panel";
import { unescaped } from "../../text/names";
import type { Position } from "../../text/paths";
import { Content } from "./Content";
import { Publish } from "./Publish";
import { RecordHistory } from "./RecordHistory";

interface Props {
  topic: TopicInfo;
  position: Position;
  closed: string;
}

export function RecordPanel({ topic, position, closed }: Props) {
  const name = `${unescaped(topic.name)}/${position.partition}@${position.offset}`;
  return (
    <Panel title={name} closed={closed}>
      <Opened key={name} topic={topic} position={position} />
    </Panel>
  );
}

function Opened({ topic, position }: Omit<Props, "closed">) {
  const { partition, offset } = position;
  const [isCopying, setCopying] = useState(false);
  const isReadOnly = useIsReadOnly();
  const ranges = [{ partition, first: offset, end: String(BigInt(offset) + 1n) }];
  return (
    <Loaded query={useApi("Monitoring.SearchRecords", { topic: topic.name, ranges, limit: 1 }, { every: 0 })}>
      {({ records: [found] }) => {
        const record = found?.record?.record;
        if (record && isCopying)
          return <Publish topic={topic} like={{ record, partition }} close={() => setCopying(false)} />;
        return (
          <>
            {record && (
              <Content
                name={`${topic.name}-${partition}-${offset}`}
                record={record}
                facts={[["Appended", <Time key="time" at={found.record?.appendTimeMs} precise />]]}
              >
                {!topic.mirrorSource && !isReadOnly && (
                  <button type="button" onClick={() => setCopying(true)}>
                    Edit and republish
                  </button>
                )}
              </Content>
            )}
            <RecordHistory topic={topic.name} position={position} />
          </>
        );
      }}
    </Loaded>
  );
}
