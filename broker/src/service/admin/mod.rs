//! What nodes and administrators ask of a broker, on the API port. Changes are decided by the leader: any node
//! forwards them to it, once. `GetStatus` and `ReadDigest` are about the member that is asked.

mod clients;
mod commands;
mod groups;
mod lookup;
mod queues;
mod service;
mod transactions;

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::AdminResult;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::v2;
use mq_runtime::random::Random;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::grpc::context::CallContext;
use super::status;
use crate::service::clients::Clients;
use crate::group::disk::DiskRoom;
use crate::cluster::forward::{Answer, Forward, MESSAGE_BYTES_MAX, respond};
use crate::group::{BrokerGroup, Groups};
use crate::model::{Error, InvalidRequest};
use crate::group::retention::Retention;
use crate::cluster::routes::Routes;
use crate::streams::Streams;

/// A connection to the node that leads a broker group.
type Leader = BrokerAdminClient<Channel>;

/// Handles in one confirmation of deliveries.
pub(super) const HANDLES_MAX: usize = 1_024;

/// The service. Cheap to clone.
#[derive(Clone)]
pub struct AdminApi {
    /// Name of the cluster.
    pub cluster: Arc<str>,
    /// Broker groups of this process.
    pub groups: Arc<Groups>,
    /// Way to other nodes.
    pub forward: Arc<Forward>,
    /// Source of digest marks.
    pub random: Random,
    /// Room on this node's disk.
    pub disk: Arc<DiskRoom>,
    /// The settings as they are used, as TOML.
    pub settings: Arc<str>,
    /// Gives up what is expired.
    pub retention: Arc<Retention>,
    /// Streams of producers that are connected here.
    pub producers: Arc<Streams>,
    /// Broker groups elsewhere.
    pub routes: Arc<Routes>,
    /// Who is connected.
    pub clients: Arc<Clients>,
}

/// Whom a question is for.
struct Asked {
    group: String,
    /// This member, wherever the leader is.
    local: bool,
}

impl Asked {
    fn of(group: &str, local: bool) -> Self {
        Self { group: group.to_owned(), local }
    }
}

impl AdminApi {
    /// Serves a call at the leader of the named group.
    async fn at_leader<A, T, L, LF, R, RF>(
        &self,
        request: Request<T>,
        name: &str,
        local: L,
        remote: R,
    ) -> Response<A>
    where
        A: Answer,
        T: Clone,
        L: Fn(Arc<BrokerGroup>, T, mq_store::Term, Instant) -> LF,
        LF: Future<Output = Result<A, Error>>,
        R: Fn(Leader, Request<T>) -> RF,
        RF: Future<Output = Result<Response<A>, Status>>,
    {
        let refused = |error: Error| Response::new(A::refused(status::of(&error)));
        let call = match CallContext::of(&request) {
            Ok(call) => call,
            Err(refusal) => return refused(refusal.into()),
        };
        if call.deadline <= Instant::now() {
            return respond(&call, None, Err(InvalidRequest::Expired.into()));
        }
        let group = match self.group(name) {
            Ok(group) => group,
            Err(refusal) => return respond(&call, None, Err(refusal.into())),
        };
        let message = request.into_inner();
        let (message, answer_by) = (&message, call.answer_by());
        self.forward
            .at_leader(
                &call,
                group.leadership(),
                |term| local(Arc::clone(&group), message.clone(), term, answer_by),
                |channel: Channel, headers: MetadataMap| {
                    let client = Leader::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                    remote(client, Request::from_parts(headers, tonic::Extensions::new(), message.clone()))
                },
            )
            .await
    }

    /// A question that is answered behind everything that was confirmed before, or as one member sees it.
    async fn read<A, T, L, LF, R, RF>(
        &self,
        request: Request<T>,
        asked: Asked,
        read: L,
        remote: R,
    ) -> Response<A>
    where
        A: Answer,
        T: Clone,
        L: Fn(Arc<BrokerGroup>, T, Instant) -> LF,
        LF: Future<Output = Result<A, Error>>,
        R: Fn(Leader, Request<T>) -> RF,
        RF: Future<Output = Result<Response<A>, Status>>,
    {
        let read = &read;
        if asked.local {
            let answer = async {
                let deadline = CallContext::of(&request)?.answer_by();
                let group = self.group(&asked.group)?;
                read(group, request.into_inner(), deadline).await
            };
            return own_view(answer.await);
        }
        let behind = |group: Arc<BrokerGroup>, request: T, _, deadline| async move {
            group.barrier(deadline).await?;
            read(group, request, deadline).await
        };
        self.at_leader(request, &asked.group, behind, remote).await
    }

    fn group(&self, name: &str) -> Result<Arc<BrokerGroup>, InvalidRequest> {
        let found = if name.is_empty() { self.groups.only() } else { self.groups.named(name) };
        found.cloned().ok_or_else(|| InvalidRequest::UnknownBrokerGroup(name.to_owned()))
    }
}

/// The answer of the member that was asked, about itself.
fn own_view<A: Answer>(answer: Result<A, Error>) -> Response<A> {
    Response::new(answer.unwrap_or_else(|error| A::refused(status::of(&error))))
}

fn done(changed: bool) -> AdminResult {
    AdminResult { code: v2::Code::Ok as i32, message: "OK".into(), changed }
}
