// Open transactions, with a button to abort one whose application hangs.

import { Link } from "react-router";
import { useApi } from "../../api/queries";
import type { TransactionListing, TransactionState } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Loaded } from "../../parts/Loaded";
import { Empty, Page } from "../../parts/Page";
import { milliseconds, number, span, word } from "../../text/numbers";
import { paths } from "../../text/paths";

const STATES: TransactionState[] = [
  "TRANSACTION_STATE_OPEN",
  "TRANSACTION_STATE_COMMITTING",
  "TRANSACTION_STATE_ABORTING",
];
const SHOWN = 20;
const NAMED = 10;
const LONG_MS = 60e3;

function Transaction({ listed: { id, state, openFor } }: { listed: TransactionListing }) {
  const { partitions = [], groups = [] } = useApi("Transactions.DescribeTransaction", { id }, { every: 30 }).data ?? {};
  const isLong = milliseconds(openFor) > LONG_MS;
  return (
    <li className="actions">
      <span className={isLong ? "mark soon" : "mark"} />
      <div className="what">
        <b>{id}</b>
        <p className="actions">
          {partitions.slice(0, NAMED).map(({ topic, partition }) => (
            <Link key={`${topic}/${partition}`} to={paths.partition(topic, partition)}>{`${topic}/${partition}`}</Link>
          ))}
          {partitions.length > NAMED && `and ${number(partitions.length - NAMED)} more`}
          {groups.map((group) => (
            <Link key={group} to={paths.group(group)}>
              {group}
            </Link>
          ))}
        </p>
      </div>
      <span className={isLong ? "warn" : "soft"}>
        {word(state, "TRANSACTION_STATE_")} {openFor && `for ${span(milliseconds(openFor))}`}
      </span>
      {openFor && <PlanButton name="Abort" change={{ abortTransaction: { id } }} />}
    </li>
  );
}

export function Transactions() {
  return (
    <Page
      title="Transactions"
      about="Open transactions, oldest first. They block the consumers of their partitions until they end."
      command="raftmq transaction list --state open"
    >
      <Loaded query={useApi("Transactions.ListTransactions", { states: STATES })}>
        {({ transactions }) =>
          transactions.length ? (
            <>
              <ul className="alerts" aria-label="Open transactions">
                {transactions.slice(0, SHOWN).map((listed) => (
                  <Transaction key={listed.id} listed={listed} />
                ))}
              </ul>
              {transactions.length > SHOWN && (
                <p className="soft">{number(transactions.length - SHOWN)} newer transactions are not shown.</p>
              )}
            </>
          ) : (
            <Empty
              title="No open transactions"
              command={
                'async with client.transaction("billing") as transaction:\n    await transaction.send("invoices", b"paid")'
              }
            >
              Most transactions take only milliseconds. An application starts one like this:
            </Empty>
          )
        }
      </Loaded>
    </Page>
  );
}
