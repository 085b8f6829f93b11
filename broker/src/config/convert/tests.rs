use std::collections::BTreeSet;

use mq_runtime::config_file::Sources;

use super::*;
use crate::config::{AuthMode, BrokerConfig};

const MASTER: &str = "brokerName=broker-a\nbrokerIP1=10.0.0.1\nnamesrvAddr=n1:9876;n2:9876\n";

fn draft(text: &str) -> Draft {
    convert(text.as_bytes(), Some(jiff::tz::offset(8))).expect("properties")
}

fn load(draft: &Draft) -> Result<BrokerConfig, String> {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    std::io::Write::write_all(&mut file, draft.to_toml().as_bytes()).expect("written");
    let sources = Sources { file: Some(file.path().to_owned()), ..Sources::default() };
    let config = sources.load::<BrokerConfig>().map_err(|error| error.to_string())?.settings;
    config.validate().map(|()| config).map_err(|error| error.to_string())
}

#[test]
fn values_keep_their_meaning() {
    let draft = draft(&format!(
        "{MASTER}deleteWhen=04;09\nfileReservedTime=48\nstorePathRootDir=/s\nlistenPort=1000"
    ));
    let config = load(&draft).expect("valid");
    assert_eq!(draft.tasks, [""; 0]);
    assert_eq!((config.retention.delete_when, config.retention.file_reserved_s), (vec![20, 1], 48 * 3_600));
    assert_eq!(
        (&*config.cluster, &*config.broker.group[0].members[0].raft),
        ("DefaultCluster", "10.0.0.1:1001")
    );
    assert!(config.auto_create_topics && !config.data.starts_with("/s") && config.name.members.len() == 2);
}

#[test]
fn what_applications_observe_carries_over() {
    let draft = draft(&format!(
        "{MASTER}messageDelayLevel=1s 1h 90d\ntimerMaxDelaySec=60\nbrokerPermission=4\ndefaultTopicQueueNums=16\n\
         maxTransferCountOnMessageInMemory=2000\nmaxTransferBytesOnMessageInMemory=1048576"
    ));
    let BrokerConfig { delay_levels, permission, default_topic_queues, limits, .. } =
        load(&draft).expect("valid");
    assert_eq!(draft.tasks, [""; 0]);
    assert_eq!((&*delay_levels, permission, default_topic_queues), ("1s 1h 90d", 4, 16));
    assert_eq!(limits.delay_ms_max, 90 * 86_400_000);
    assert_eq!((limits.pull_batch(), limits.pull_bytes_max), (1_024, 1 << 20));
}

#[test]
fn large_messages_and_ignored_namespaces_carry_over() {
    let draft = draft(&format!("{MASTER}maxMessageSize=8388608"));
    let config = load(&draft).expect("valid");
    assert_eq!((draft.tasks.len(), config.limits.body_bytes_max), (0, 8 << 20));
    assert!(config.ignore_namespaces && config.warnings("").is_empty());
}

#[test]
fn remark_after_a_value_is_removed_with_a_warning() {
    let lines = "brokerId = 0 # master\nbrokerRole=ASYNC_MASTER\t#\u{4e3b}\nfileReservedTime=48#hours\ntraceOn=true # x";
    let draft = draft(&format!("{MASTER}{lines}"));
    let config = load(&draft).expect("valid");
    assert_eq!(draft.tasks, [""; 0]);
    assert_eq!((&*config.node, config.broker.group[0].members.len()), ("broker-a-0", 1));
    assert_eq!(config.retention.file_reserved_s, 48 * 3_600);
    let about_lines = Vec::from_iter(draft.warnings.iter().filter(|text| text.starts_with("line ")));
    assert!(about_lines.len() == 3 && about_lines[0].starts_with("line 4: brokerId "), "{about_lines:?}");
}

#[test]
fn task_names_the_line_that_implies_replicas() {
    for line in ["brokerId = 0;", "brokerRole = SYNC_MASTER", "totalReplicas = 3"] {
        let tasks = draft(&format!("{MASTER}{line}")).tasks;
        assert!(tasks.iter().any(|task| task.contains(line)), "{tasks:?}");
    }
}

#[test]
fn dropped_key_is_a_warning_if_its_value_is_observable() {
    let is_dropped = |line: &str| {
        draft(&format!("{MASTER}{line}")).warnings.iter().any(|text| text.contains("is dropped"))
    };
    assert!(
        ["traceOn=false", "maxMsgsNumBatch=500", "rejectTransactionMessage=true"].into_iter().all(is_dropped)
    );
    assert!(
        !["traceOn=true", "maxMsgsNumBatch=64", "rejectTransactionMessage=false"].into_iter().any(is_dropped)
    );
}

#[test]
fn file_of_an_early_release_without_an_address_works_as_it_is() {
    let draft = draft(
        "brokerName=broker-a\nmapedFileSizeCommitLog=536870912\nmapedFileSizeConsumeQueue=300000\nstorePathIndex=/s/i\n\
         storePathConsumeQueue=/s/q\nstoreCheckpoint=/s/c\nabortFile=/s/a\ncheckTransactionMessageEnable=false",
    );
    let config = load(&draft).expect("valid");
    assert_eq!(draft.tasks, [""; 0]);
    assert!(!draft.to_toml().contains("unknown key"), "{:?}", draft.warnings);
    assert_eq!(config.log.segment_size, 512 << 20);
    assert!(config.remoting.vip_channel, "its clients use the VIP port");
    let address: std::net::SocketAddr = config.broker.group[0].members[0].api.parse().expect("an address");
    assert!(!address.ip().is_unspecified());
}

#[test]
fn default_address_is_not_loopback_or_a_bridge() {
    let choose = |addresses: &[&str]| {
        let local: String =
            addresses.iter().map(|address| format!("  |-- {address}\n    /32 host LOCAL\n")).collect();
        members::choose_address(&format!("Main:\n  |-- 10.0.0.255\n    /32 link BROADCAST\n{local}"))
            .to_string()
    };
    assert_eq!(choose(&["127.0.0.1", "169.254.0.2", "172.17.0.1", "192.168.0.7"]), "192.168.0.7");
    assert_eq!([choose(&["10.0.0.1"]), choose(&[])], ["10.0.0.1", "127.0.0.1"]);
}

#[test]
fn dledger_peers_become_members() {
    let peers =
        "enableDLegerCommitLog=true\ndLegerSelfId=n1\ndLegerPeers=n0-mq-0:40911;n1-mq-1:40911;n2-mq-2:40911";
    let config = load(&draft(&format!("{MASTER}{peers}"))).expect("valid");
    assert_eq!((&*config.node, &*config.broker.group[0].members[2].api), ("broker-a-n1", "mq-2:10911"));
}

#[test]
fn bind_address_applies_to_every_listener() {
    let config = load(&draft(&format!("{MASTER}bindAddress=10.0.0.1"))).expect("valid");
    for (key, address) in config.listen_addresses() {
        assert!(address.starts_with("10.0.0.1:"), "{key} is {address}");
    }
}

#[test]
fn colliding_ports_are_a_task() {
    let dledger = "enableDLegerCommitLog=true\ndLegerSelfId=n0\ndLegerPeers=n0-mq:5557";
    for (lines, expected) in [
        ("listenPort=8080", "client_listen and raft_listen both use port 8081"),
        ("listenPort=8082", "api_listen and admin_listen both use port 8082"),
        (dledger, "metrics_listen and raft_listen both use port 5557"),
    ] {
        let tasks = draft(&format!("{MASTER}{lines}")).tasks;
        assert!(matches!(&tasks[..], [task] if task.starts_with(expected)), "{lines}: {tasks:?}");
    }
    let apart = "bindAddress=10.0.0.1\nmetricsPromExporterHost=10.0.0.2\nmetricsPromExporterPort=8081";
    assert_eq!(draft(&format!("{MASTER}{apart}")).tasks, [""; 0]);
}

#[test]
fn access_control_stays_on() {
    for line in ["aclEnable=TRUE", "aclEnable=true # on", "aclEnable=false\nauthenticationEnabled=true"] {
        let draft = draft(&format!("{MASTER}{line}"));
        assert_eq!((load(&draft).expect(line).auth.mode, draft.tasks.len()), (AuthMode::Required, 1));
    }
}

#[test]
fn incomplete_result_has_a_task_and_does_not_load() {
    for line in [
        "brokerRole=SLAVE",
        "messageDelayLevel=1s 5",
        "brokerName=a b",
        "maxMessageSize=8388609",
        "deleteWhen=25",
    ] {
        let draft = draft(&format!("{MASTER}{line}"));
        assert!(draft.tasks.len() == 1 && load(&draft).is_err(), "{line}: {:?}", draft.tasks);
    }
}

#[test]
fn every_key_is_accounted_for_without_its_secrets() {
    let known: Vec<_> = keys::all().map(|(key, _)| key).collect();
    assert_eq!(BTreeSet::from_iter(&known).len(), known.len(), "a key is listed twice");
    let text: String = known.iter().map(|key| format!("{key}=1\n")).collect();
    let draft = draft(&format!("{text}initAuthenticationUser=hunter2\nbrokername=hunter2\n\\u0000\\n=x"));
    let toml = draft.to_toml();
    toml.parse::<toml::Table>().expect("TOML");
    let words: BTreeSet<_> = toml.split(|c: char| !c.is_alphanumeric()).collect();
    assert_eq!(Vec::from_iter(known.into_iter().filter(|key| !words.contains(key))), [""; 0]);
    assert!(!toml.contains("hunter2") && toml.contains("unknown key brokername; did you mean brokerName?"));
}
