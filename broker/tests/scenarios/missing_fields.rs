//! Sends every RPC empty, and with each field omitted in turn. Each gets a suitable code and message, never
//! an internal error, and the connection stays usable.

use mq_broker::Config;
use mq_protocol::v2;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use prost::Message;
use tonic::transport::Channel;

use crate::pop::{duration, named_queue};
use crate::support::{
    Client, OK, cluster, code, handle, message, put_group, put_topic, receive, resource, start,
};

type Outcome = Result<v2::Status, tonic::Status>;

/// Defines `Rpc` from a list of (variant, request type, stub method).
macro_rules! rpcs {
    ($($variant:ident $request:ident $rpc:ident),+ $(,)?) => {
        #[derive(Clone, Copy, Debug)]
        enum Rpc { $($variant),+ }

        impl Rpc {
            const ALL: &[Self] = &[$(Self::$variant),+];

            /// Sends `bytes` as this RPC's request and returns the response status.
            async fn send(self, client: &Client, bytes: &[u8]) -> Outcome {
                let mut stub = client.stub.clone();
                match self {
                    $(Self::$variant => {
                        let request = v2::$request::decode(bytes).expect("a valid encoding with one field removed");
                        status_of!($rpc, stub, client.request(request))
                    })+
                }
            }
        }
    };
}

macro_rules! status_of {
    (receive_message, $stub:ident, $request:expr) => {{
        let mut stream = $stub.receive_message($request).await?.into_inner();
        match stream.message().await?.and_then(|first| first.content) {
            Some(v2::receive_message_response::Content::Status(status)) => Ok(status),
            other => panic!("the first item is {other:?}"),
        }
    }};
    (pull_message, $stub:ident, $request:expr) => {{
        let mut stream = $stub.pull_message($request).await?.into_inner();
        match stream.message().await?.and_then(|first| first.content) {
            Some(v2::pull_message_response::Content::Status(status)) => Ok(status),
            other => panic!("the first item is {other:?}"),
        }
    }};
    ($rpc:ident, $stub:ident, $request:expr) => {
        Ok($stub.$rpc($request).await?.into_inner().status.expect("every response has a status"))
    };
}

rpcs!(
    QueryRoute QueryRouteRequest query_route,
    Heartbeat HeartbeatRequest heartbeat,
    SendMessage SendMessageRequest send_message,
    QueryAssignment QueryAssignmentRequest query_assignment,
    ReceiveMessage ReceiveMessageRequest receive_message,
    AckMessage AckMessageRequest ack_message,
    Forward ForwardMessageToDeadLetterQueueRequest forward_message_to_dead_letter_queue,
    PullMessage PullMessageRequest pull_message,
    UpdateOffset UpdateOffsetRequest update_offset,
    GetOffset GetOffsetRequest get_offset,
    QueryOffset QueryOffsetRequest query_offset,
    EndTransaction EndTransactionRequest end_transaction,
    Termination NotifyClientTerminationRequest notify_client_termination,
    Change ChangeInvisibleDurationRequest change_invisible_duration,
    Recall RecallMessageRequest recall_message,
    Lite SyncLiteSubscriptionRequest sync_lite_subscription,
);

impl Rpc {
    /// Returns the expected codes for an empty request, determined by the first field that is validated.
    fn when_empty(self) -> &'static [i32] {
        match self {
            Self::Heartbeat | Self::Termination => &[OK],
            Self::SendMessage => &[40_016],
            Self::Lite => &[50_100],
            Self::QueryRoute
            | Self::QueryAssignment
            | Self::QueryOffset
            | Self::UpdateOffset
            | Self::GetOffset
            | Self::EndTransaction
            | Self::Recall => &[40_002],
            Self::ReceiveMessage | Self::AckMessage | Self::Forward | Self::PullMessage | Self::Change => {
                &[40_003]
            }
        }
    }
}

/// Builds fully populated requests for each RPC.
struct FullRequests {
    handle: String,
}

impl FullRequests {
    fn encode(&self, rpc: Rpc) -> Vec<u8> {
        let (group, topic) = (resource("g"), resource("t"));
        let endpoints = Some(v2::Endpoints {
            scheme: v2::AddressScheme::IPv4 as i32,
            addresses: vec![v2::Address { host: "127.0.0.1".into(), port: 1 }],
        });
        match rpc {
            Rpc::QueryRoute => v2::QueryRouteRequest { topic, endpoints }.encode_to_vec(),
            Rpc::Heartbeat => v2::HeartbeatRequest { group, client_type: 3 }.encode_to_vec(),
            Rpc::SendMessage => v2::SendMessageRequest { messages: vec![self.message()] }.encode_to_vec(),
            Rpc::QueryAssignment => v2::QueryAssignmentRequest { topic, group, endpoints }.encode_to_vec(),
            Rpc::EndTransaction => v2::EndTransactionRequest {
                topic,
                message_id: "m".into(),
                transaction_id: "t".into(),
                resolution: v2::TransactionResolution::Commit as i32,
                source: 1,
                trace_context: "trace".into(),
            }
            .encode_to_vec(),
            Rpc::Termination => v2::NotifyClientTerminationRequest { group }.encode_to_vec(),
            Rpc::Recall => v2::RecallMessageRequest { topic, recall_handle: "h".into() }.encode_to_vec(),
            Rpc::Lite => {
                v2::SyncLiteSubscriptionRequest { topic, group, ..Default::default() }.encode_to_vec()
            }
            other => self.encode_consumer_request(other),
        }
    }

    fn encode_consumer_request(&self, rpc: Rpc) -> Vec<u8> {
        let (group, topic) = (resource("g"), resource("t"));
        let filter_expression =
            Some(v2::FilterExpression { r#type: v2::FilterType::Tag as i32, expression: "*".into() });
        let handle = self.handle.clone();
        let message_queue = named_queue("t", 0);
        match rpc {
            Rpc::ReceiveMessage => v2::ReceiveMessageRequest {
                filter_expression,
                attempt_id: Some("attempt".into()),
                ..receive("g", "t", 50)
            }
            .encode_to_vec(),
            Rpc::AckMessage => {
                let entry =
                    v2::AckMessageEntry { message_id: "m".into(), receipt_handle: handle, lite_topic: None };
                v2::AckMessageRequest { group, topic, entries: vec![entry] }.encode_to_vec()
            }
            Rpc::Forward => v2::ForwardMessageToDeadLetterQueueRequest {
                group,
                topic,
                receipt_handle: handle,
                message_id: "m".into(),
                delivery_attempt: 1,
                max_delivery_attempts: 3,
                lite_topic: None,
            }
            .encode_to_vec(),
            Rpc::PullMessage => v2::PullMessageRequest {
                group,
                message_queue,
                offset: 1,
                batch_size: 3,
                filter_expression,
                long_polling_timeout: duration(50),
            }
            .encode_to_vec(),
            Rpc::UpdateOffset => v2::UpdateOffsetRequest { group, message_queue, offset: 1 }.encode_to_vec(),
            Rpc::GetOffset => v2::GetOffsetRequest { group, message_queue }.encode_to_vec(),
            Rpc::QueryOffset => v2::QueryOffsetRequest {
                message_queue,
                query_offset_policy: v2::QueryOffsetPolicy::Timestamp as i32,
                timestamp: Some(prost_types::Timestamp { seconds: 1, nanos: 1 }),
            }
            .encode_to_vec(),
            Rpc::Change => v2::ChangeInvisibleDurationRequest {
                group,
                topic,
                receipt_handle: handle,
                invisible_duration: duration(20_000),
                message_id: "m".into(),
                ..Default::default()
            }
            .encode_to_vec(),
            other => unreachable!("{other:?} is not a consumer request"),
        }
    }

    fn message(&self) -> v2::Message {
        let mut full = message("t", "x");
        full.user_properties = [("k".into(), "v".into())].into();
        let system = full.system_properties.get_or_insert_default();
        // Some random ids parse as protobuf, and `without_each` would then generate more requests.
        system.message_id = "m".into();
        (system.tag, system.keys) = (Some("tag".into()), vec!["key".into()]);
        system.body_encoding = v2::Encoding::Identity as i32;
        system.born_timestamp = Some(prost_types::Timestamp { seconds: 1, nanos: 0 });
        full
    }
}

/// The number and byte range of one field in an encoded message.
struct Field {
    number: u64,
    range: std::ops::Range<usize>,
    /// The payload range, if the field is length-delimited.
    inner: Option<std::ops::Range<usize>>,
}

fn varint(bytes: &[u8], at: &mut usize) -> Option<u64> {
    let mut value = 0;
    for shift in (0..63).step_by(7) {
        let byte = *bytes.get(*at)?;
        *at += 1;
        value |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Splits an encoded message into fields. Returns `None` if the bytes are not a valid message.
fn fields(bytes: &[u8]) -> Option<Vec<Field>> {
    let (mut at, mut all) = (0, Vec::new());
    while at < bytes.len() {
        let begin = at;
        let key = varint(bytes, &mut at)?;
        let mut inner = None;
        match key & 7 {
            0 => drop(varint(bytes, &mut at)?),
            1 => at += 8,
            2 => {
                let len = usize::try_from(varint(bytes, &mut at)?).ok()?;
                inner = Some(at..at.checked_add(len)?);
                at = at.checked_add(len)?;
            }
            5 => at += 4,
            _ => return None,
        }
        bytes.get(begin..at)?;
        all.push(Field { number: key >> 3, range: begin..at, inner });
    }
    Some(all)
}

fn length_prefixed(number: u64, inner: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for mut value in [number << 3 | 2, inner.len() as u64] {
        while value >= 0x80 {
            out.push(value as u8 | 0x80);
            value >>= 7;
        }
        out.push(value as u8);
    }
    out.extend_from_slice(inner);
    out
}

/// Returns copies of the message with one field removed, down to `depth` levels, each with the path of the
/// removed field.
fn without_each(bytes: &[u8], depth: u32) -> Vec<(String, Vec<u8>)> {
    let mut all = Vec::new();
    for Field { number, range, inner } in fields(bytes).unwrap_or_default() {
        let around = |middle: &[u8]| [&bytes[..range.start], middle, &bytes[range.end..]].concat();
        all.push((number.to_string(), around(&[])));
        let Some(inner) = inner.filter(|_| depth > 1) else { continue };
        for (path, shorter) in without_each(&bytes[inner], depth - 1) {
            all.push((format!("{number}.{path}"), around(&length_prefixed(number, &shorter))));
        }
    }
    all
}

async fn one_node(dir: &std::path::Path) -> (Config, Vec<mq_broker::Broker>, Client, FullRequests) {
    let mut config = cluster(dir, 1).remove(0);
    // A request without a polling time would wait for most of its deadline.
    config.limits.poll_ms_max = 1_000;
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Normal).await;
    put_group(&config, "g").await;
    let client = Client::for_node(&config);
    client.store(message("t", "x")).await;
    let (_, got) = client.receive(receive("g", "t", 1_000)).await;
    (config, brokers, client, FullRequests { handle: handle(&got[0]) })
}

#[tokio::test(flavor = "multi_thread")]
async fn request_with_a_missing_field_succeeds_or_is_rejected_with_a_message() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (_, brokers, client, requests) = one_node(dir.path()).await;
    let mut rejected = 0;
    for rpc in Rpc::ALL {
        let empty = rpc.send(&client, &[]).await.expect("a status in the response");
        assert!(rpc.when_empty().contains(&empty.code), "empty {rpc:?}: {empty:?}");
        for (path, bytes) in without_each(&requests.encode(*rpc), 4) {
            let status = rpc.send(&client, &bytes).await.expect("a status in the response");
            let accepted = status.code == OK
                || status.code == 40_401
                || (status.code == 50_100 && matches!(rpc, Rpc::Lite));
            let explained = (40_000..50_000).contains(&status.code) && status.message.len() > 10;
            assert!(accepted || explained, "{rpc:?} without field {path}: {status:?}");
            rejected += u32::from(!accepted);
        }
    }
    assert!(rejected > 40, "{rejected} were rejected");
    client.store(message("t", "the connection goes on")).await;
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_requires_a_client_id() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (_, brokers, client, requests) = one_node(dir.path()).await;
    for id in ["", " "] {
        let anonymous = Client { id: String::new(), ..client.clone() }.with("x-mq-client-id", id);
        for rpc in Rpc::ALL {
            let status = rpc.send(&anonymous, &requests.encode(*rpc)).await.expect("the gRPC status is OK");
            assert_eq!(status.code, 40_017, "{rpc:?}");
        }
    }
    crate::support::stop(brokers).await;
}

/// The codes known to version 5.0.0 of the official Rust client: those of the first protocol release.
const RUST_5_0_0_CODES: [i32; 42] = [
    20_000, 30_000, 40_000, 40_001, 40_002, 40_003, 40_004, 40_005, 40_006, 40_007, 40_008, 40_009, 40_010,
    40_011, 40_012, 40_013, 40_014, 40_015, 40_016, 40_017, 40_018, 40_100, 40_200, 40_300, 40_400, 40_401,
    40_402, 40_403, 40_800, 41_300, 41_301, 42_800, 42_900, 43_100, 43_101, 50_000, 50_001, 50_002, 50_100,
    50_400, 50_401, 50_402,
];

/// That client crashes on unknown codes, so no invalid request may produce one.
#[tokio::test(flavor = "multi_thread")]
async fn rust_client_5_0_0_gets_only_codes_that_it_knows() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let (config, brokers, client, requests) = one_node(dir.path()).await;
    let rust = client.clone().with("x-mq-language", "RUST").with("x-mq-client-version", "5.0.0");
    for rpc in Rpc::ALL {
        for (path, bytes) in
            without_each(&requests.encode(*rpc), 4).into_iter().chain([("all".to_owned(), Vec::new())])
        {
            let status = rpc.send(&rust, &bytes).await.expect("a status in the response");
            assert!(RUST_5_0_0_CODES.contains(&status.code), "{rpc:?} without field {path}: {status:?}");
        }
    }
    for (case, _, change) in crate::bad_input::SENDS {
        let mut bad = message("t", "x");
        change(&mut bad);
        let status = rust.send(bad).await.status.expect("a status");
        assert!(RUST_5_0_0_CODES.contains(&status.code), "{case}: {status:?}");
    }
    // Newer codes need specific requests: no committed offset, and an offset out of range.
    put_group(&config, "unused").await;
    let get = v2::GetOffsetRequest { group: resource("unused"), message_queue: named_queue("t", 0) };
    let mut stub: MessagingServiceClient<Channel> = rust.stub.clone();
    let plain = stub.get_offset(client.request(get.clone())).await.expect("a response").into_inner();
    let mapped = stub.get_offset(rust.request(get)).await.expect("a response").into_inner();
    assert_eq!((code(&plain.status), code(&mapped.status)), (40_404, 40_400));
    let out_of_range =
        v2::UpdateOffsetRequest { group: resource("g"), message_queue: named_queue("t", 0), offset: 99 };
    let plain =
        stub.update_offset(client.request(out_of_range.clone())).await.expect("a response").into_inner();
    let mapped = stub.update_offset(rust.request(out_of_range)).await.expect("a response").into_inner();
    assert_eq!((code(&plain.status), code(&mapped.status)), (40_019, 40_000));
    assert_eq!(code(&rust.send(message("t", "")).await.status), 40_000, "{}", config.node);
    crate::support::stop(brokers).await;
}
