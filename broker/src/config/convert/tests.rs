use std::collections::BTreeSet;

use mq_runtime::config_file::Sources;

use super::*;
use crate::config::{AuthMode, Config};

const MASTER: &str = "brokerName=broker-a\nbrokerIP1=10.0.0.1\nnamesrvAddr=n1:9876;n2:9876\n";

fn draft(text: &str) -> Draft {
    convert(text.as_bytes(), Some(jiff::tz::offset(8))).expect("properties")
}

fn load(draft: &Draft) -> Result<Config, String> {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    std::io::Write::write_all(&mut file, draft.to_toml().as_bytes()).expect("written");
    let sources = Sources { file: Some(file.path().to_owned()), ..Sources::default() };
    let config = sources.load::<Config>().map_err(|error| error.to_string())?.settings;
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
    for line in
        ["brokerRole=SLAVE", "brokerIP1=", "brokerName=a b", "maxMessageSize=8388608", "deleteWhen=25"]
    {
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
