// The page of exchanges: a routing diagram, and the bindings of the selected exchange.

import { lazy, Suspense, useState } from "react";
import { Link } from "react-router";
import { useApi } from "../../api/queries";
import type { Binding, ExchangeInfo, TraceRouteResponse } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Select } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Empty, Page, Section } from "../../parts/Page";
import { FormOpener, FormPanel } from "../../parts/Panel";
import { useUrl } from "../../parts/url";
import { escaped, unescaped } from "../../text/names";
import { count } from "../../text/numbers";
import { paths } from "../../text/paths";
import { conditionOf, kindOf } from "./bindings";
import { NewBinding, NewExchange } from "./Forms";
import { Route } from "./Route";

const Graph = lazy(() => import("./Graph"));

export function Exchanges() {
  const query = useApi("Exchanges.ListExchanges", {}, { every: 15 });
  const exchanges = query.data?.exchanges ?? [];
  const name = useUrl().get("name");
  const open = name === undefined ? exchanges[0] : exchanges.find((exchange) => exchange.name === escaped(name));
  return (
    <Page
      title="Exchanges"
      about="Exchanges route records to topics according to their bindings."
      command="raftmq exchange list"
    >
      <Loaded query={query}>
        {() =>
          open ? (
            <Opened exchanges={exchanges} open={open} />
          ) : name !== undefined ? (
            <Empty title={`There is no exchange ${unescaped(name)}`}>
              <Link to="/exchanges">Show all exchanges</Link>
            </Empty>
          ) : (
            <>
              <Empty
                title="No exchanges yet"
                command={
                  "raftmq exchange declare events --type topic\nraftmq exchange bind events --topic orders --routing-key 'order.*'"
                }
              >
                An exchange routes published records to topics. Declare one here, or in a terminal:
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
  const url = useUrl();
  const [route, setRoute] = useState<TraceRouteResponse>();
  return (
    <>
      <Suspense>
        <Graph exchanges={exchanges} open={open.name} route={route} />
      </Suspense>
      <div className="toolbar">
        <Select
          label="Exchange"
          choices={exchanges.map(({ name }): [string, string] => [name, unescaped(name)])}
          value={open.name}
          set={(name) => url.set({ name })}
        />
        <FormOpener>New exchange or binding</FormOpener>
        <PlanButton
          name="Delete exchange"
          className="quiet push"
          change={{ deleteExchange: { name: open.name } }}
          done={() => url.set({ name: undefined })}
        />
      </div>
      <Section
        title={`Bindings of ${unescaped(open.name)}`}
        beside={<span className="soft">{`${kindOf(open)} exchange · ${count(open.bindings.length, "binding")}`}</span>}
      >
        <ul className="bindings">
          {open.bindings.map((binding) => (
            <Bound key={JSON.stringify(binding)} exchange={open.name} binding={binding} />
          ))}
          <li className="actions">
            <i className="soft">no match</i>
            <span>{open.alternateExchange ? <Destination exchange={open.alternateExchange} /> : "dropped"}</span>
          </li>
        </ul>
      </Section>
      <Route key={open.name} exchange={open} traced={setRoute} />
    </>
  );
}

const Destination = ({ topic, exchange = "" }: Pick<Binding, "topic" | "exchange">) => (
  <>
    <span className="soft wide">{topic ? "topic" : "exchange"}</span>{" "}
    <Link to={topic ? paths.topic(topic) : paths.exchange(exchange)}>{unescaped(topic ?? exchange)}</Link>
  </>
);

const Bound = ({ exchange, binding }: { exchange: string; binding: Binding }) => (
  <li className="actions">
    {conditionOf(binding) ? <code>{conditionOf(binding)}</code> : <i className="soft">all records</i>}
    <span>
      <Destination topic={binding.topic} exchange={binding.exchange} />
    </span>
    <PlanButton name="Unbind" className="quiet" change={{ unbind: { exchange, binding } }} />
  </li>
);
