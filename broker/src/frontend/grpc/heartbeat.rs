//! Heartbeat and NotifyClientTermination. Both are soft state: the node that is asked notes it and copies it to the
//! leaders of its broker groups, a consumer's to those of all others, too, which renew its deliveries by it.
//! A client that was never heard of, or
//! never opened a stream, is answered like any other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::v2;
use mq_runtime::tasks::OnError;
use tonic::{Request, Response};

use super::context::{CallContext, own_group, served_type};
use super::{Leader, MessagingApi};
use crate::api::status;
use crate::service::clients::Client;
use crate::cluster::forward::respond;
use crate::model::Error;

/// A copy to a leader is worth waiting for this long.
const COPY_MAX: Duration = Duration::from_millis(800);

impl MessagingApi {
    pub(super) async fn heartbeat_call(
        &self,
        call: CallContext,
        heartbeat: v2::HeartbeatRequest,
    ) -> Result<Response<v2::HeartbeatResponse>, Error> {
        served_type(heartbeat.client_type)?;
        let group = own_group(heartbeat.group.as_ref())?;
        self.clients.seen(&call.client_id, Client::of(&call, heartbeat.client_type, group));
        if call.forwarded.is_none() {
            self.copy_heartbeat(&call, &heartbeat);
        }
        let answer = v2::HeartbeatResponse { status: Some(status::ok()) };
        Ok(respond(&call, None, Ok(answer)))
    }

    /// Sends the heartbeat on in the background, unless many copies are on their way already.
    fn copy_heartbeat(&self, call: &CallContext, heartbeat: &v2::HeartbeatRequest) {
        let Ok(permit) = Arc::clone(&self.copies).try_acquire_owned() else { return };
        let consumer = heartbeat.group.as_ref().is_some_and(|group| !group.name.is_empty());
        let copies = self.copies_for_leaders(call, heartbeat, consumer).into_iter().map(
            |(mut leader, request)| async move {
                // Soft state: the next heartbeat makes up for a lost one.
                let _ = tokio::time::timeout(COPY_MAX, leader.heartbeat(request)).await;
            },
        );
        let copies = futures::future::join_all(copies);
        self.tasks.spawn("heartbeat copies", OnError::Log, async move {
            copies.await;
            drop(permit);
        });
    }

    pub(super) async fn termination_call(
        &self,
        call: CallContext,
        goodbye: v2::NotifyClientTerminationRequest,
    ) -> Result<Response<v2::NotifyClientTerminationResponse>, Error> {
        let consumer = !own_group(goodbye.group.as_ref())?.is_empty();
        self.clients.gone(&call.client_id);
        if consumer {
            for group in self.groups.iter().filter(|group| group.leads()) {
                if let Ok(open) = group.open() {
                    // What is not noted now ends with its invisible time.
                    if let Err(error) =
                        open.consumer.client_gone(&call.client_id, self.commit_by(&call)).await
                    {
                        tracing::debug!(group = group.name, %error, "a goodbye was not noted");
                    }
                }
            }
        }
        if call.forwarded.is_none() && consumer {
            let copies = self.copies_for_leaders(&call, &goodbye, true).into_iter();
            let copies = copies.map(|(mut client, request)| async move {
                let _ = tokio::time::timeout(COPY_MAX, client.notify_client_termination(request)).await;
            });
            futures::future::join_all(copies).await;
        }
        let answer = v2::NotifyClientTerminationResponse { status: Some(status::ok()) };
        Ok(respond(&call, None, Ok(answer)))
    }

    /// One for each other node that leads a broker group of this process, or with `everywhere` any.
    fn copies_for_leaders<T: Clone>(
        &self,
        call: &CallContext,
        message: &T,
        everywhere: bool,
    ) -> Vec<(Leader, Request<T>)> {
        let led_elsewhere = self.groups.iter().filter(|group| !group.leads());
        let leaders = led_elsewhere.filter_map(|group| group.leadership().borrow().leader.clone());
        let mut addresses: BTreeSet<_> = leaders.map(|leader| leader.api_address).collect();
        if everywhere {
            addresses.extend(self.routes.leaders().into_iter().map(|(_, address)| address));
        }
        let request =
            || Request::from_parts(self.forward.headers(call), tonic::Extensions::new(), message.clone());
        let channels = addresses.iter().filter_map(|address| self.forward.channel(address).ok());
        channels.map(|channel| (Leader::new(channel), request())).collect()
    }
}
