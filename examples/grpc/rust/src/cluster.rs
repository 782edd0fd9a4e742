//! Calls to a cluster of which any node may die.

use std::error::Error;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::login::Login;

const DEADLINE: Duration = Duration::from_secs(10); // of one attempt
const TIMEOUT: Duration = Duration::from_secs(60); // for a call, retries included

/// A channel to each node. Calls go to one of them, and to the next one after a failure: `Channel::balance_list` would
/// go on giving a dead node its share.
pub struct Cluster {
    nodes: Vec<Channel>,
    turn: AtomicUsize,
    login: Login,
}

impl Cluster {
    pub fn new(addresses: &[String]) -> Result<Self, Box<dyn Error>> {
        let login = Login::from_environment()?;
        let nodes = addresses.iter().map(|address| login.connect(address)).collect::<Result<_, _>>()?;
        Ok(Self { nodes, turn: AtomicUsize::new(0), login })
    }

    /// The answer of whichever node gives one. Only for calls that are safe to repeat: see `message_id` for Produce.
    pub async fn call<Q: Clone, A>(
        &self,
        request: Q,
        method: impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Status> {
        let start = Instant::now();
        loop {
            let turn = self.turn.load(Relaxed);
            let mut attempt = Request::new(request.clone());
            attempt.set_timeout(DEADLINE);
            self.login.authorize(&mut attempt);
            let status = match method(self.nodes[turn % self.nodes.len()].clone(), attempt).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => status,
            };
            match retry_after(&status) {
                Some(pause) if start.elapsed() < TIMEOUT => {
                    eprintln!("trying again after {:?}: {}", status.code(), status.message());
                    // Of several calls that fail together, one moves on for all.
                    let _ = self.turn.compare_exchange(turn, turn + 1, Relaxed, Relaxed);
                    tokio::time::sleep(pause).await;
                }
                _ => return Err(status),
            }
        }
    }
}

/// How long to wait before the same call may succeed; None: it will not.
fn retry_after(status: &Status) -> Option<Duration> {
    use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
    let may_succeed = match trailer(status, "raftmq-retriable") {
        Some(told) => told == "true",
        // The connection broke. Not OUT_OF_RANGE, which tonic says of an answer above its limit.
        None => matches!(status.code(), Unavailable | Unknown | Internal | Cancelled | DeadlineExceeded),
    };
    let pause = trailer(status, "raftmq-retry-after-ms").and_then(|told| told.parse().ok());
    may_succeed.then(|| Duration::from_millis(pause.unwrap_or(100)))
}

/// What a node says of a failed call, such as `raftmq-reason`.
pub fn trailer<'a>(status: &'a Status, name: &str) -> Option<&'a str> {
    status.metadata().get(name)?.to_str().ok()
}
