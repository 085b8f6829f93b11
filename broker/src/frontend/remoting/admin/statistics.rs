//! Reports this node's rates, totals and storage under RocketMQ's names.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_remoting::{Frame, Rejection, response};
use serde_json::json;

use super::{Call, Leader, Result, shorten};
use crate::service::metrics::{Flow, History};
use crate::service::{Replica, Storage, Usage};

/// The tools fail without these keys, which describe RocketMQ's thread pools and buffers, or are not measured.
const ALWAYS_ZERO: [&str; 26] = [
    "EndTransactionQueueSize",
    "EndTransactionThreadPoolQueueCapacity",
    "ackThreadPoolQueueHeadWaitTimeMills",
    "ackThreadPoolQueueSize",
    "dispatchBehindBytes",
    "dispatchMaxBuffer",
    "getMessageEntireTimeMax",
    "pageCacheLockTimeMills",
    "pullThreadPoolQueueCapacity",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueSize",
    "putLatency99",
    "putLatency999",
    "putMessageEntireTimeMax",
    "queryThreadPoolQueueCapacity",
    "queryThreadPoolQueueHeadWaitTimeMills",
    "queryThreadPoolQueueSize",
    "remainTransientStoreBufferNumbs",
    "sendThreadPoolQueueCapacity",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "sendThreadPoolQueueSize",
    "startAcceptSendRequestTimeStamp",
    "timerDequeueTps",
    "timerEnqueueTps",
    "timerOffsetBehind",
    "timerReadBehind",
];

fn history(call: &Call, flow: &Flow) -> Option<History> {
    call.service().metrics.history(call.broker_group(), flow)
}

/// Returns the messages per second in the last minute.
pub(super) fn minute_rate(call: &Call, flow: &Flow) -> f64 {
    history(call, flow)
        .unwrap_or_default()
        .window(Duration::from_secs(60), Instant::now())
        .messages_per_second()
}

/// Returns one flow's sums and rates for the last minute, hour and day.
pub(crate) async fn rates(call: &Call, _: Leader<'_>) -> Result<Frame> {
    let (name, key) = (call.request.text("statsName")?, call.request.text("statsKey")?);
    let (flow, unit) = name.rsplit_once('_').unwrap_or_default();
    let flow = match (flow, key.split_once('@')) {
        ("BROKER_PUT", _) => Some(Flow::Stored),
        ("BROKER_GET", _) => Some(Flow::Delivered),
        ("TOPIC_PUT", _) => Some(Flow::StoredIn { topic: key.to_owned() }),
        ("GROUP_GET", Some((topic, group))) => {
            Some(Flow::DeliveredTo { topic: topic.to_owned(), consumer_group: group.to_owned() })
        }
        _ => None,
    };
    let Some(history) =
        flow.filter(|_| matches!(unit, "NUMS" | "SIZE")).and_then(|flow| history(call, &flow))
    else {
        // The exporter takes this code for "no traffic" and logs any other.
        let text = format!("no statistics {} for {:?}", shorten(name), shorten(key));
        return Err(Rejection::new(response::SYSTEM_ERROR, text).into());
    };
    let item = |seconds| {
        let window = history.window(Duration::from_secs(seconds), Instant::now());
        let sum = if unit == "SIZE" { window.volume.bytes } else { window.volume.messages };
        json!({ "sum": sum, "tps": window.per_second(sum), "avgpt": 0.0 })
    };
    Ok(Frame::ok()
        .with_json(&json!({ "statsMinute": item(60), "statsHour": item(3_600), "statsDay": item(86_400) })))
}

/// Returns the table of `brokerStatus`.
pub(crate) async fn runtime(call: &Call, replica: Replica<'_>) -> Result<Frame> {
    let Usage { storage, disk_used_percent, log, unflushed_bytes, delayed_messages } =
        call.admin().usage(replica, call.cx.respond_by()).await?;
    let (Storage { disk_bytes, free_bytes, oldest_ms }, clock) = (storage, &call.service().clock);
    let (now, uptime) = (clock.wall_ms(), clock.monotonic_ms());
    let (seconds, minutes, hours) = (uptime / 1_000 % 60, uptime / 60_000 % 60, uptime / 3_600_000);
    let disk_ratio = (disk_used_percent as f64 / 100.0).to_string();
    let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
    let mut table = BTreeMap::from(ALWAYS_ZERO.map(|key| (key, "0".to_owned())));
    table.extend(traffic(call));
    table.extend([
        ("brokerVersion", Frame::ok().version.to_string()),
        ("brokerVersionDesc", concat!("RaftMQ_", env!("CARGO_PKG_VERSION")).to_owned()),
        ("brokerActive", replica.leads().to_string()),
        ("bootTimestamp", now.saturating_sub(uptime).to_string()),
        (
            "runtime",
            format!("[ {} days, {} hours, {minutes} minutes, {seconds} seconds ]", hours / 24, hours % 24),
        ),
        // The tools show the time since then, which is 0 for an empty log.
        ("earliestMessageTimeStamp", oldest_ms.unwrap_or(now).to_string()),
        ("commitLogMinOffset", log.start.to_string()),
        ("commitLogMaxOffset", log.end.to_string()),
        ("commitLogDiskRatio", disk_ratio.clone()),
        ("consumeQueueDiskRatio", disk_ratio),
        (
            "commitLogDirCapacity",
            format!("Total : {:.1} GiB, Free : {:.1} GiB.", gib(disk_bytes), gib(free_bytes)),
        ),
        ("remainHowManyDataToFlush", format!("{unflushed_bytes} B")),
        ("timerCongestNum", delayed_messages.to_string()),
    ]);
    Ok(Frame::ok().with_json(&json!({ "table": table })))
}

fn traffic(call: &Call) -> [(&'static str, String); 16] {
    let [stored, delivered] =
        [Flow::Stored, Flow::Delivered].map(|flow| history(call, &flow).unwrap_or_default());
    let [yesterday, today] = call.service().metrics.totals_at_midnight(call.broker_group());
    let rates = |history: &History| {
        let rate =
            |seconds| history.window(Duration::from_secs(seconds), Instant::now()).messages_per_second();
        format!("{:.3} {:.3} {:.3}", rate(10), rate(60), rate(600))
    };
    [
        ("putTps", rates(&stored)),
        ("getTransferredTps", rates(&delivered)),
        // The spelling of RocketMQ 4.
        ("getTransferedTps", rates(&delivered)),
        ("getFoundTps", rates(&delivered)),
        ("getTotalTps", rates(&delivered)),
        ("getMissTps", rates(&History::default())),
        ("msgPutTotalYesterdayMorning", yesterday.0.to_string()),
        ("msgPutTotalTodayMorning", today.0.to_string()),
        ("msgPutTotalTodayNow", stored.total.messages.to_string()),
        ("msgGetTotalYesterdayMorning", yesterday.1.to_string()),
        ("msgGetTotalTodayMorning", today.1.to_string()),
        ("msgGetTotalTodayNow", delivered.total.messages.to_string()),
        ("putMessageTimesTotal", stored.total.messages.to_string()),
        ("putMessageSizeTotal", stored.total.bytes.to_string()),
        ("putMessageAverageSize", (stored.total.bytes / stored.total.messages.max(1)).to_string()),
        // RocketMQ's value while it has no latency histogram.
        ("putMessageDistributeTime", "null".to_owned()),
    ]
}
