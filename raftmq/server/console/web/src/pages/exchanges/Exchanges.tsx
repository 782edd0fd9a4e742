// Exchanges: a picture of where records go, and each with its bindings as rows.

import { lazy, Suspense, useState } from "react";
import { Link } from "react-router";
import { useAnswer } from "../../api/queries";
import type { Binding, ExchangeInfo, TraceRouteResponse } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Select } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Empty, Page, Part } from "../../parts/Page";
import { FormOpener, FormPanel } from "../../parts/Panel";
import { Ask } from "../../parts/Question";
import { count } from "../../text/numbers";
import { paths } from "../../text/paths";
import { conditionOf, kindOf } from "./bindings";
import { NewBinding, NewExchange } from "./Making";
import { Route } from "./Route";

const Graph = lazy(() => import("./Graph"));

export function Exchanges() {
  const query = useAnswer("Exchanges.ListExchanges", {}, { every: 15 });
  const exchanges = query.data?.exchanges ?? [];
  const name = useAddress().get("name");
  const open = exchanges.find((exchange) => exchange.name === name) ?? exchanges[0];
  return (
    <Page title="Exchanges" about="Who gets a record is a matter of bindings." command="raftmq exchange list">
      <Loaded query={query}>
        {() =>
          open ? (
            <Opened exchanges={exchanges} open={open} />
          ) : (
            <>
              <Empty
                title="There are no exchanges yet"
                command={
                  "raftmq exchange declare events --kind topic\nraftmq exchange bind events --topic orders --routing-key 'order.*'"
                }
              >
                An exchange sends what is published to it on to topics. Declare one here, or in a terminal:
              </Empty>
              <FormOpener>New exchange</FormOpener>
            </>
          )
        }
      </Loaded>
      <FormPanel title="New exchange">
        <NewExchange exchanges={exchanges} />
        {open && <NewBinding key={open.name} exchanges={exchanges} from={open} />}
      </FormPanel>
    </Page>
  );
}

function Opened({ exchanges, open }: { exchanges: ExchangeInfo[]; open: ExchangeInfo }) {
  const address = useAddress();
  const [route, setRoute] = useState<TraceRouteResponse>();
  return (
    <>
      <Suspense>
        <Graph exchanges={exchanges} open={open.name} route={route} />
      </Suspense>
      <div className="toolbar">
        <Select
          label="Exchange"
          choices={exchanges.map(({ name }) => name)}
          value={open.name}
          set={(name) => address.set({ name })}
        />
        <FormOpener>New exchange or binding</FormOpener>
        <Ask name="Delete exchange" look="quiet push" change={{ deleteExchange: { name: open.name } }} />
      </div>
      <Part
        title={`Bindings of ${open.name}`}
        beside={<span className="soft">{`${kindOf(open)} exchange · ${count(open.bindings.length, "binding")}`}</span>}
      >
        <ul className="bindings">
          {open.bindings.map((binding) => (
            <Bound key={JSON.stringify(binding)} exchange={open.name} binding={binding} />
          ))}
          <li className="actions">
            <i className="soft">nothing fits</i>
            <span>{open.alternateExchange ? <Destination exchange={open.alternateExchange} /> : "nowhere"}</span>
          </li>
        </ul>
      </Part>
      <Route key={open.name} exchange={open} traced={setRoute} />
    </>
  );
}

const Destination = ({ topic, exchange = "" }: Pick<Binding, "topic" | "exchange">) => (
  <>
    <span className="soft wide">{topic ? "topic" : "exchange"}</span>{" "}
    <Link to={topic ? paths.topic(topic) : paths.exchange(exchange)}>{topic ?? exchange}</Link>
  </>
);

const Bound = ({ exchange, binding }: { exchange: string; binding: Binding }) => (
  <li className="actions">
    {conditionOf(binding) ? <code>{conditionOf(binding)}</code> : <i className="soft">everything</i>}
    <span>
      <Destination topic={binding.topic} exchange={binding.exchange} />
    </span>
    <Ask name="Unbind" look="quiet" change={{ unbind: { exchange, binding } }} />
  </li>
);
