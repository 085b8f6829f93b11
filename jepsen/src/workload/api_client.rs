//! A logical client of API ports.

use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::client::WorkloadClient;
use super::driver::Context;
use crate::generator::ProcessNumber;
use crate::history::record::{Cause, Kind, Payload};
use crate::rpc::{Channel, Connector, RequestError};

/// More than the number of clients of a workload.
const PROCESS_STEP: u64 = 16;

impl Context {
    /// Creates a client. Its first process number also selects its random stream.
    pub(super) fn client(&self, process: u64) -> WorkloadClient {
        let name = format!("{}-{process}", self.settings.workload.name);
        let process = ProcessNumber::new(process, PROCESS_STEP);
        WorkloadClient::new(&self.recorder, &self.run, self.settings.seed, &name, process)
    }
}

/// Whether a request can change anything, so that its outcome can be unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// Stays with one node most of the time, so that a paused node does not stall all clients.
#[derive(Debug)]
pub(super) struct ApiClient {
    client: WorkloadClient,
    /// Nodes and their API addresses.
    nodes: Vec<(String, String)>,
    connector: Connector,
    open: Option<(usize, Channel)>,
}

impl ApiClient {
    /// Creates a client that acts as the administrator.
    pub(super) fn new(context: &Context, process: u64, nodes: &[(String, String)]) -> Self {
        let connector = context.cluster.connectors.admin.clone();
        Self { client: context.client(process), nodes: nodes.to_vec(), connector, open: None }
    }

    /// Changes the identity of the following operations, and returns the previous one.
    pub(super) fn replace_connector(&mut self, connector: Connector) -> Connector {
        self.open = None;
        std::mem::replace(&mut self.connector, connector)
    }

    /// Returns the error of the last operation, if it failed.
    pub(super) fn last_failure(&self) -> Option<&Cause> {
        self.client.last_failure()
    }

    pub(super) fn random(&mut self) -> &mut ChaCha8Rng {
        &mut self.client.random
    }

    /// Runs and records one operation. `request` adds the results to its values, which `op` wraps.
    pub(super) async fn call<T: Clone, F: Future<Output = Result<T, RequestError>>>(
        &mut self,
        access: Access,
        op: fn(T) -> Payload,
        values: T,
        request: impl FnOnce(Channel, T) -> F,
    ) -> Option<T> {
        let random = &mut self.client.random;
        let open = self.open.take().filter(|_| random.random_bool(0.97));
        let at = open.as_ref().map_or_else(|| random.random_range(0..self.nodes.len()), |(at, _)| *at);
        let (node, address) = &self.nodes[at];
        let process = self.client.begin(op(values.clone()), node);
        // Connecting first makes the failure of a dead node definite.
        let channel = match open {
            Some((_, channel)) => Ok(channel),
            None => self.connector.connect(address).await,
        };
        let result = match channel {
            Ok(channel) => request(channel.clone(), values.clone()).await.map(|done| (channel, done)),
            Err(error) => Err(error),
        };
        match result {
            Ok((channel, done)) => {
                self.open = Some((at, channel));
                self.client.end(process, Kind::Ok, op(done.clone()), node, None);
                Some(done)
            }
            Err(error) => {
                let error = if access == Access::Read { error.into_definite() } else { error };
                self.client.record_failure(process, op(values), node, error).await;
                None
            }
        }
    }
}
