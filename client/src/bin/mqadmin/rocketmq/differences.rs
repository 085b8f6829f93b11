//! The options and commands of RocketMQ's `mqadmin` 4.9 and 5.5 that are not declared to the parser.

/// An option of one or more commands.
pub(super) struct Flag {
    pub commands: &'static [&'static str],
    pub names: &'static [&'static str],
    pub treatment: Treatment,
}

pub(super) enum Treatment {
    /// It stands for this option, and not for the global one of the same name.
    Rename(&'static str),
    /// Likewise, if no value follows.
    RenameWithoutValue(&'static str),
    /// Likewise, if its value is not an address.
    RenameWithoutPort(&'static str),
    /// Without a value, it asks for what the command does anyway.
    Implied,
    /// These values ask for what RaftMQ does anyway. The text explains the rejection of any other.
    Only(&'static [&'static str], &'static str),
    /// It does not change which messages are delivered. A warning gives this reason why it has no effect.
    Unused(&'static str),
    Unsupported(&'static str),
}

use Treatment::{Implied, Only, Rename, RenameWithoutPort, RenameWithoutValue, Unsupported, Unused};

const fn flag(
    commands: &'static [&'static str],
    names: &'static [&'static str],
    treatment: Treatment,
) -> Flag {
    Flag { commands, names, treatment }
}

const UTF_8: Treatment =
    Only(&["UTF-8", "UTF8"], "only UTF-8 is decoded; pipe the output of queryMsgByOffset through iconv");
const NO_UNITS: &str = "RaftMQ has no unit mode";
const NO_LMQ: Treatment = Unsupported("RaftMQ has no light message queues");
const LEADER_SERVES: &str = "consumers always read from the leader";
const BY_ID: &[&str] = &["queryMsgById", "queryMsgByUniqueKey"];
const PRINT: &[&str] = &["printMsg", "printMsgByQueue"];
const GROUP: &[&str] = &["updateSubGroup"];

#[rustfmt::skip]
pub(super) const FLAGS: &[Flag] = &[
    flag(&["clusterList"], &["-m", "--moreStats"], Unsupported("the brokers' metrics have the message counts")),
    flag(&["consumeMessage"], &["-c"], Rename("--MessageNumber")),
    flag(&["consumeMessage"], &["-g", "--consumerGroup"], Unsupported("it reads without a consumer group; `mqadmin receive` uses one")),
    flag(&["deleteSubGroup"], &["-r", "--removeOffset"], Only(&["true"], "offsets are always deleted with their consumer group")),
    flag(PRINT, &["-c", "--charsetName"], UTF_8),
    flag(&["printMsg"], &["-l", "--lmqParentTopic"], NO_LMQ),
    flag(BY_ID, &["-g", "--consumerGroup", "-d", "--clientId"], Unsupported("a message cannot be pushed to one client; `mqadmin explain` shows its state in a consumer group")),
    flag(&["queryMsgById"], &["-s", "--sendMessage"], Only(&["false"], "use `mqadmin sendMessage` or `mqadmin dead-letter redrive`")),
    flag(&["queryMsgById"], &["-u", "--unitName"], Unsupported(NO_UNITS)),
    flag(&["queryMsgById", "queryMsgByOffset"], &["-f", "--bodyFormat"], UTF_8),
    flag(&["queryMsgByKey"], &["-p", "--keyType"], Only(&["K"], "use queryMsgByUniqueKey for an id, or printMsg -s for a tag")),
    flag(&["queryMsgByKey"], &["-l", "--lastKey"], Unsupported("to see older matches, lower -e")),
    flag(&["queryMsgByOffset"], &["-r", "--routeTopic"], NO_LMQ),
    flag(&["queryMsgByUniqueKey"], &["-a", "--showAll"], Implied),
    flag(&["resetOffsetByTime"], &["--broker"], Rename("--brokerAddr")),
    flag(&["resetOffsetByTime"], &["-c", "--cplus"], Implied),
    flag(&["resetOffsetByTime"], &["-f", "--force"], Only(&["true"], "a reset moves offsets forward as well as back")),
    flag(&["sendMessage"], &["-c"], Rename("--tags")),
    flag(&["sendMessage"], &["--broker"], RenameWithoutPort("--brokerName")),
    flag(&["sendMessage"], &["-m", "--msgTraceEnable"], Only(&["false"], "mqadmin writes no message traces")),
    flag(&["skipAccumulatedMessage"], &["-f", "--force"], Only(&["true"], "without it, RocketMQ skips nothing")),
    flag(&["topicList"], &["-c"], RenameWithoutValue("--clusterModel")),
    flag(&["topicRoute"], &["-l", "--list"], Implied),
    flag(GROUP, &["-m", "--consumeFromMinEnable"], Unused("RocketMQ's broker does not use it either")),
    flag(GROUP, &["-q", "--retryQueueNums"], Unused("a retry topic has one queue in each broker group")),
    flag(GROUP, &["-i", "--brokerId"], Unused(LEADER_SERVES)),
    flag(GROUP, &["-w", "--whichBrokerWhenConsumeSlowly"], Unused(LEADER_SERVES)),
    flag(GROUP, &["-a", "--notifyConsumerIdsChanged"], Unused("consumers are always notified")),
    flag(GROUP, &["--attributes"], Unsupported("consumer groups have no attributes")),
    flag(&["updateTopic"], &["-u", "--unit", "-s", "--hasUnitSub"], Only(&["false"], NO_UNITS)),
];

/// The commands that RaftMQ's `mqadmin` lacks, separated by spaces, and what to do instead.
#[rustfmt::skip]
const MISSING: &[(&str, &str)] = &[
    ("brokerStatus haStatus getSyncStateSet getBrokerEpoch getControllerMetaData", "use `mqadmin status` and the brokers' metrics"),
    ("electMaster", "use `mqadmin transferLeader`"),
    ("addBroker removeBroker cleanBrokerMetadata", "use `mqadmin addMember`, `removeMember` or `forgetBrokerGroup`"),
    ("getControllerConfig updateControllerConfig resetMasterFlushOffset", "each broker group runs Raft and needs no controller; see `mqadmin status`"),
    ("statsAll brokerConsumeStats getConsumerStatus startMonitoring", "use `mqadmin consumerProgress`"),
    ("exportMetrics", "scrape /metrics of each server"),
    ("consumer consumerStatus allocateMQ", "use `mqadmin consumerConnection` and `mqadmin consumerProgress`"),
    ("producer", "use `mqadmin producerConnection`"),
    ("cloneGroupOffset", "read the offsets with `mqadmin consumerProgress` and set them with `mqadmin resetOffsetByTime -q QUEUE -o OFFSET`"),
    ("resetOffsetByTimeOld", "use `mqadmin resetOffsetByTime`, which also works while the consumers are stopped"),
    ("setConsumeMode", "use RocketMQ's mqadmin for remoting consumers; gRPC consumers always use POP"),
    ("exportPopRecord", "use `mqadmin explain` for the state of a message"),
    ("checkMsgSendRT clusterRT sendMsgStatus", "use `mqadmin bench`"),
    ("queryCq", "use `mqadmin printMsgByQueue` or `mqadmin queryMsgByOffset`"),
    ("DecodeMessageId", "use `mqadmin queryMsgById`"),
    ("queryMsgTraceById", "use `mqadmin explain`, or `mqadmin queryMsgByKey -t RMQ_SYS_TRACE_TOPIC -k ID`"),
    ("updateOrderConf", "use `mqadmin kv put|get|delete -s ORDER_TOPIC_CONFIG -k TOPIC`"),
    ("exportMetadataInRocksDB rocksDBConfigToJson", "use `mqadmin exportMetadata`, or `mqadmin dump` for a stopped node"),
    ("exportConfigs", "use `mqadmin getBrokerConfig`"),
    ("getNamesrvConfig", "use `mqnamesrv -p` on the name server's host"),
    ("cleanExpiredCQ cleanUnusedTopic", "ConsumeQueues are trimmed with the log and deleted with their topic; see `mqadmin deleteExpiredCommitLog`"),
    ("checkRocksdbCqWriteProgress", "use `mqadmin verify`"),
    ("updateAclConfig deleteAclConfig clusterAclConfigVersion updateGlobalWhiteAddr", "use `mqadmin importAcl`, `createUser`, `createAcl`, `deleteUser` or `listAcl`"),
    ("copyUser copyAcl", "users and rules apply to all brokers of a cluster"),
    ("updateStaticTopic remappingStaticTopic", "RaftMQ has no static topics; `mqadmin broker-group drain` moves a topic"),
    ("getBrokerLiteInfo getLiteClientInfo getLiteGroupInfo getLiteTopicInfo getParentTopicInfo triggerLiteDispatch", "RaftMQ has no lite topics"),
    ("getColdDataFlowCtrInfo updateColdDataFlowCtrGroupConfig removeColdDataFlowCtrGroupConfig setCommitLogReadAheadMode", "RaftMQ has no settings for cold reads"),
    ("dumpCompactionLog", "RaftMQ has no compacted topics; `mqadmin dump` prints a stopped node's log"),
    ("switchTimerEngine", "RaftMQ has one engine for delayed messages"),
];

/// Returns what to do instead of one of RocketMQ's commands.
pub(super) fn replacement(command: &str) -> Option<&'static str> {
    let found =
        MISSING.iter().find(|(names, _)| names.split(' ').any(|name| name.eq_ignore_ascii_case(command)));
    found.map(|(_, advice)| *advice)
}
