//! Serves one connection: keeps its session, starts its requests and records metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use mq_auth::Caller;
use mq_node::listener::{self, RemotingConnection};
use mq_protocol::names;
use mq_remoting::server::{self, Link};
use mq_remoting::{Frame, request, response};
use parking_lot::Mutex;

use super::members::{heartbeat, locks};
use super::order::Order;
use super::push::LinkChannel;
use super::repeats::{Effect, Repeats};
use super::requests::{self, Handler, Timeout, spec};
use super::send::Sender;
use super::{Call, Failure, Port, RemotingFrontend, Result, failure, members, parking, receive};
use crate::model::{ClientInfo, Principal, RequestContext, SessionInfo};
use crate::service::sessions::Session;

struct Connection {
    /// A call without a request, from which the others are made.
    template: Call,
    session: Arc<Session>,
    link: Link,
    address: SocketAddr,
    /// The sender of the last request that was admitted.
    caller: Arc<Mutex<Caller>>,
    sender: Sender,
    locks: locks::Attempts,
    /// Whether a failed send-back has been logged. The client may get no response that could tell it.
    has_warned: AtomicBool,
}

pub(super) async fn serve(frontend: Arc<RemotingFrontend>, port: Arc<Port>, accepted: RemotingConnection) {
    let RemotingConnection { stream, address, stop } = accepted;
    let link = Link::new(Arc::clone(&frontend.budget));
    // Keeps the `listener::Connection` open.
    let open = Arc::default();
    let client = ClientInfo {
        id: address.to_string(),
        address: Some(address),
        connection: listener::Connection::new(&open),
        ..ClientInfo::default()
    };
    let template = Call::new(frontend, port, Frame::request(0), RequestContext::new(client, None));
    let caller = Arc::new(Mutex::new(Caller::anonymous(Some(address))));
    let channel =
        Box::new(LinkChannel { link: link.clone(), template: template.clone(), caller: Arc::clone(&caller) });
    let info = SessionInfo { address: address.to_string(), ..SessionInfo::default() };
    let entry = template.service().sessions.open(template.broker_group(), info, channel);
    let connection = Connection {
        template,
        session: Arc::clone(&entry.session),
        link,
        address,
        caller,
        sender: Sender::default(),
        locks: locks::Attempts::default(),
        has_warned: AtomicBool::new(false),
    };
    let retries = Arc::clone(&connection.template.frontend.commit_retries);
    let (mut order, mut repeats) = (Order::default(), Repeats::new(retries));
    tokio::select! {
        biased;
        () = server::serve(stream, &connection.link, &stop, |request| connection.start(request, &mut order, &mut repeats)) => {}
        // Busy pulls can use up the task's whole budget. The sender's work is bounded by the sends that were read.
        never = tokio::task::coop::unconstrained(connection.sender.run()) => match never {},
    }
    drop((entry, open));
    if !stop.is_cancelled() {
        members::closed(&connection.call(Frame::request(request::UNREGISTER_CLIENT)), &connection.session)
            .await;
    }
}

impl Connection {
    fn call(&self, request: Frame) -> Call {
        let mut client = self.template.cx.client.clone();
        (client.language, client.version) = (request.language.to_owned(), request.version.to_string());
        self.session.update(|info| {
            // Forwarding carries the id in a header.
            if info.client_id.is_ascii() && names::client_id(&info.client_id).is_ok() {
                client.id.clone_from(&info.client_id);
            }
            if request.version != 0 && (info.version, &*info.language) != (request.version, request.language)
            {
                (info.version, info.language) = (request.version, request.language.to_owned());
            }
            info.last_seen_ms = self.template.service().clock.wall_ms();
        });
        let cx = RequestContext::new(client, Some(requests::timeout(&request)));
        Call::new(Arc::clone(&self.template.frontend), Arc::clone(&self.template.port), request, cx)
    }

    fn start(
        &self,
        mut request: Frame,
        order: &mut Order,
        repeats: &mut Repeats,
    ) -> BoxFuture<'_, Option<Frame>> {
        let (code, started, guard) = (request.code, Instant::now(), &self.template.service().guard);
        let admitted = match mq_auth::remoting::admit_in_part(guard, &mut request, self.address) {
            Ok(admitted) => admitted,
            Err(denial) => {
                let response = failure::denied(&request, denial);
                self.record(code, response.as_ref(), started);
                self.count_lost_send(code, request.one_way, response.as_ref());
                return Box::pin(std::future::ready(response));
            }
        };
        let effect = repeats.begin(&request);
        if matches!(effect, Effect::Repeat | Effect::ExcessRetry) {
            let outcome =
                if matches!(effect, Effect::Repeat) { response::SUCCESS } else { response::SYSTEM_BUSY };
            self.record(code, Some(&Frame::error(outcome, "")), started);
            return Box::pin(std::future::ready(None));
        }
        let mut call = self.call(request);
        call.cx.principal = Principal::from(&admitted.caller);
        self.caller.lock().clone_from(&admitted.caller);
        let (language, is_one_way) = (call.request.language, call.request.one_way);
        members::observe(&call, &self.session);
        heartbeat::observe(code, &self.session);
        let handling = self.handle(call, order);
        async move {
            let result = tokio::select! {
                biased;
                result = handling => result,
                () = self.link.closed(), if is_poll(code) => return None,
                denial = admitted.revoked(guard) => Err(Failure::Rejected(denial.into())),
            };
            if let Err(failure @ Failure::Broker(error)) = &result
                && code == request::CONSUMER_SEND_MSG_BACK
                && !failure.is_transient()
                && !self.has_warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(client = self.session.info().client_id, %error, "failed to schedule a consumer's retry");
            }
            let result = result.map(|response| admitted.with_denial(response));
            let response = result.map_or_else(|failure| failure.into_response(code, language), Some);
            self.record(code, response.as_ref(), started);
            self.count_lost_send(code, is_one_way, response.as_ref());
            effect.end(response.as_ref());
            if let Some(response) = &response {
                admitted.finish(response);
            }
            response
        }
        .boxed()
    }

    fn handle(&self, mut call: Call, order: &mut Order) -> BoxFuture<'_, Result<Frame>> {
        let code = call.request.code;
        if matches!(spec(code).handler, Handler::Send) {
            self.sender.start(call, &self.session).unwrap_or_else(|failure| Box::pin(async { Err(failure) }))
        } else if code == request::LOCK_BATCH_MQ {
            locks::start(call, &self.locks, &self.link)
        } else if parking::is_pull(code) {
            Box::pin(async move {
                parking::serve(&mut call, &*self.session, |call, session| Box::pin(receive(call, session)))
                    .await
            })
        } else if let Some(turn) = order.enqueue(&call.request) {
            let earlier_locks = (code == request::UNLOCK_BATCH_MQ).then(|| self.locks.before_unlock());
            Box::pin(async move {
                OptionFuture::from(earlier_locks).await;
                let _running = turn.wait().await;
                receive(&call, &self.session).await
            })
        } else {
            Box::pin(async move { receive(&call, &self.session).await })
        }
    }

    /// Counts a failed send whose client cannot learn of that.
    fn count_lost_send(&self, code: i32, is_one_way: bool, response: Option<&Frame>) {
        let has_failed = response.is_none_or(|response| response.code != response::SUCCESS);
        if is_one_way && has_failed && matches!(spec(code).handler, Handler::Send) {
            self.template.service().metrics.one_way_send_failed();
        }
    }

    fn record(&self, code: i32, response: Option<&Frame>, started: Instant) {
        let (metrics, outcome) = (&self.template.service().metrics, response.map(|response| response.code));
        metrics.remoting_rpc(spec(code).metric, outcome, is_poll(code), started.elapsed());
    }
}

fn is_poll(code: i32) -> bool {
    spec(code).timeout == Timeout::Poll
}
