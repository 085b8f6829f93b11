//! Converts the keys that say who a broker is, where it listens and who its replicas are.

use std::net::Ipv4Addr;

use mq_runtime::host_port;
use toml::Value;

use super::draft::{Draft, shown};
use super::values::parse_flag;
use crate::config::GroupSection;

const DATA: &str = "/var/lib/raftmq/broker";
const CLIENT_PORT: u16 = 8081;
const ADMIN_PORT: u16 = 8082;
const ANY_HOST: &str = "0.0.0.0";

/// This broker's group and ports.
struct Own {
    group: String,
    bind: String,
    api_port: u16,
}

/// An entry of `dLegerPeers`.
struct Peer {
    id: String,
    host: String,
    port: u16,
}

pub(super) fn convert(draft: &mut Draft) {
    let cluster = name(draft, "brokerClusterName", Some("DefaultCluster"));
    draft.set("cluster", cluster, "brokerClusterName");
    let store =
        draft.take("storePathRootDir").map_or("the default of ~/store".to_owned(), |path| shown(&path));
    let comment = format!(
        "Not storePathRootDir ({store}): RaftMQ cannot read RocketMQ's files. Choose any empty directory."
    );
    draft.set("data", DATA, &comment);
    let own = Own {
        group: name(draft, "brokerName", None),
        bind: host(draft, "bindAddress").unwrap_or_else(|| ANY_HOST.to_owned()),
        api_port: port(draft, "listenPort").unwrap_or(10_911),
    };
    let comment = "bindAddress and listenPort. Change the ports if RocketMQ keeps running on this host.";
    draft.set("api_listen", format!("{}:{}", own.bind, own.api_port), comment);
    draft.set("remoting.vip_channel", true, "RocketMQ always listens on listenPort - 2 as well.");
    let comment = "bindAddress. gRPC clients connect here, instead of to a proxy.";
    draft.set("client_listen", format!("{}:{CLIENT_PORT}", own.bind), comment);
    draft.add("[[broker.group]]".to_owned(), &format!("name = {}", Value::from(&*own.group)), "brokerName");
    let raft_port = if draft.peek("enableDLegerCommitLog").is_some_and(|value| parse_flag(value) == Ok(true))
    {
        dledger(draft, &own)
    } else {
        Some(master_or_slave(draft, &own))
    };
    if own.bind != ANY_HOST {
        draft.set("admin_listen", format!("{}:{ADMIN_PORT}", own.bind), "bindAddress");
    }
    let metrics = (host(draft, "metricsPromExporterHost"), port(draft, "metricsPromExporterPort"));
    let (metrics_host, metrics_port) =
        (metrics.0.as_deref().unwrap_or(&own.bind), metrics.1.unwrap_or(5_557));
    if metrics != (None, None) || own.bind != ANY_HOST {
        let address = format!("{metrics_host}:{metrics_port}");
        draft.set(
            "metrics_listen",
            address,
            "metricsPromExporterHost or bindAddress, and metricsPromExporterPort",
        );
    }
    let mut listeners = vec![
        ("api_listen", own.bind.as_str(), own.api_port),
        ("client_listen", &own.bind, CLIENT_PORT),
        ("admin_listen", &own.bind, ADMIN_PORT),
        ("metrics_listen", metrics_host, metrics_port),
    ];
    listeners.extend(raft_port.map(|port| ("raft_listen", own.bind.as_str(), port)));
    report_collisions(draft, &listeners);
    name_servers(draft);
}

/// Adds a task for each pair of listeners, given as key, host and port, that cannot both be bound.
fn report_collisions(draft: &mut Draft, listeners: &[(&str, &str, u16)]) {
    let is_any = |host| matches!(host, ANY_HOST | "[::]");
    for (index, &(key, host, port)) in listeners.iter().enumerate() {
        for &(other, other_host, other_port) in &listeners[index + 1..] {
            if port == other_port && (host == other_host || is_any(host) || is_any(other_host)) {
                draft.tasks.push(format!(
                    "{key} and {other} both use port {port}: change one, also in `members` if it is listed there"
                ));
            }
        }
    }
}

fn name_servers(draft: &mut Draft) {
    let Some(list) = draft.take("namesrvAddr") else {
        let text = "the file has no namesrvAddr: set name.members, -n or NAMESRV_ADDR, or the broker runs on its own";
        return draft.warnings.push(text.to_owned());
    };
    let addresses = host_port::split_list(&list);
    let problems = addresses.iter().filter_map(|address| host_port::check(address).err());
    draft.tasks.extend(problems.map(|problem| format!("correct name.members: {problem}")));
    draft.set("name.members", addresses, "namesrvAddr. These must be RaftMQ's name servers, not RocketMQ's.");
}

/// Returns a line of the file that a broker without replicas would not have.
fn sign_of_replicas(draft: &Draft) -> Option<String> {
    let alone = [
        ("brokerId", "0"),
        ("brokerRole", "ASYNC_MASTER"),
        ("enableControllerMode", "false"),
        ("totalReplicas", "1"),
    ];
    alone.into_iter().find_map(|(key, usual)| {
        let value = draft.peek(key).filter(|value| !value.eq_ignore_ascii_case(usual))?;
        Some(format!("`{key} = {}`", shown(value)))
    })
}

/// Returns the Raft port.
fn master_or_slave(draft: &mut Draft, own: &Own) -> u16 {
    let sign_of_replicas = sign_of_replicas(draft);
    let (id, _) = (draft.take("brokerId"), draft.take("brokerRole"));
    // With a controller, the file does not tell the members apart.
    let id = id.map_or(Some(0), |id| id.parse::<u64>().ok());
    let id =
        id.filter(|_| draft.peek("enableControllerMode").is_none_or(|value| parse_flag(value) == Ok(false)));
    let node = format!("{}-{}", own.group, id.map_or("<id>".to_owned(), |id| id.to_string()));
    if id.is_none() {
        draft
            .tasks
            .push("replace <id> with a number that no other member of the broker group has".to_owned());
    }
    draft.set("node", &*node, "brokerName and brokerId");
    let raft_port = port(draft, "haListenPort").unwrap_or(own.api_port.saturating_add(1));
    draft.set("raft_listen", format!("{}:{raft_port}", own.bind), "haListenPort, or listenPort + 1");
    let public = host(draft, "brokerIP1").unwrap_or_else(|| {
        let is_any = matches!(&*own.bind, ANY_HOST | "[::]");
        let address = if is_any { machine_address().to_string() } else { own.bind.clone() };
        draft.warnings.push(format!(
            "the file has no brokerIP1, so `members` has {address}. Replace it if the broker is to run on another \
             machine, or if clients reach it at another address"
        ));
        address
    });
    let private = host(draft, "brokerIP2").unwrap_or_else(|| public.clone());
    let (api, client) = (format!("{public}:{}", own.api_port), format!("{public}:{CLIENT_PORT}"));
    let mut members = vec![member(&node, &format!("{private}:{raft_port}"), &api, &client)];
    if let Some(sign) = sign_of_replicas {
        members.push(member("<other-node>", "<other-host>:10912", "<other-host>:10911", "<other-host>:8081"));
        draft.tasks.push(format!(
            "replace the member <other-node> with the group's other brokers, which {sign} implies and the file does not \
             name. All need the same list in the same order. Use three brokers, or two and a witness"
        ));
    } else {
        draft.warnings.push(
            "the broker group has one member, so nothing is replicated. If this master has slaves, add them to \
             `members` before the first start"
                .to_owned(),
        );
    }
    add_members(
        draft,
        &members,
        "brokerIP1, and brokerIP2 for Raft. There is no brokerRole: Raft elects the leader.",
    );
    raft_port
}

/// Returns an address of this machine, which RocketMQ also advertises by default.
fn machine_address() -> Ipv4Addr {
    choose_address(&std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default())
}

/// Chooses among the local addresses in the kernel's routing tables. One that ends in 1 is usually a container bridge.
pub(super) fn choose_address(tables: &str) -> Ipv4Addr {
    let pairs = tables.lines().zip(tables.lines().skip(1));
    let local = pairs.filter(|(_, route)| route.trim() == "/32 host LOCAL");
    let addresses = local.filter_map(|(line, _)| line.rsplit(' ').next()?.parse::<Ipv4Addr>().ok());
    let usable = addresses.filter(|address| !address.is_loopback() && !address.is_link_local());
    usable.min_by_key(|address| address.octets()[3] == 1).unwrap_or(Ipv4Addr::LOCALHOST)
}

/// Returns the Raft port, if the file has it.
fn dledger(draft: &mut Draft, own: &Own) -> Option<u16> {
    let parse = |entry: &str| {
        let (id, address) = entry.trim().split_once('-')?;
        host_port::check(address).ok()?;
        let (host, port) = address.rsplit_once(':')?;
        Some(Peer { id: id.to_owned(), host: host.to_owned(), port: port.parse().ok()? })
    };
    let entries =
        draft.peek("dLegerPeers").unwrap_or_default().split(';').filter(|entry| !entry.trim().is_empty());
    let peers = entries.map(parse).collect::<Option<Vec<_>>>().unwrap_or_default();
    let Some(this) = peers.iter().find(|peer| Some(peer.id.as_str()) == draft.peek("dLegerSelfId")) else {
        let task = "list the members: dLegerPeers must be `ID-HOST:PORT;...` and contain dLegerSelfId";
        draft.tasks.push(task.to_owned());
        draft.set("node", "<node>", "");
        add_members(draft, &[member("<node>", "<host>:10912", "<host>:10911", "<host>:8081")], "");
        return None;
    };
    for key in ["enableDLegerCommitLog", "dLegerPeers", "dLegerSelfId"] {
        draft.take(key);
    }
    let node = |peer: &Peer| format!("{}-{}", own.group, peer.id);
    draft.set("node", node(this), "brokerName and dLegerSelfId");
    draft.set("raft_listen", format!("{}:{}", own.bind, this.port), "This node's port in dLegerPeers");
    if let Some(public) = host(draft, "brokerIP1") {
        draft.set("advertise", public, "brokerIP1");
    }
    let shares_host = |peer: &Peer| peers.iter().any(|other| other.id != peer.id && other.host == peer.host);
    if peers.iter().any(shares_host) {
        draft.tasks.push(
            "members share a host: give each its own ports in api_listen, client_listen, metrics_listen and \
             admin_listen and its own data directory, and replace <api-port> and <client-port> accordingly"
                .to_owned(),
        );
    }
    let entry = |peer: &Peer| {
        let (api, client) = match shares_host(peer) {
            true => ("<api-port>".to_owned(), "<client-port>".to_owned()),
            false => (own.api_port.to_string(), CLIENT_PORT.to_string()),
        };
        let Peer { host, port, .. } = peer;
        member(&node(peer), &format!("{host}:{port}"), &format!("{host}:{api}"), &format!("{host}:{client}"))
    };
    let comment = "enableDLegerCommitLog and dLegerPeers, assuming that members on separate hosts have the same listenPort";
    add_members(draft, &peers.iter().map(entry).collect::<Vec<_>>(), comment);
    Some(this.port)
}

fn member(node: &str, raft: &str, api: &str, client: &str) -> String {
    let [node, raft, api, client] = [node, raft, api, client].map(Value::from);
    format!("  {{ node = {node}, raft = {raft}, api = {api}, client = {client} }},\n")
}

fn add_members(draft: &mut Draft, members: &[String], comment: &str) {
    draft.add("[[broker.group]]".to_owned(), &format!("members = [\n{}]", members.concat()), comment);
}

/// Returns a valid name, or else a placeholder.
fn name(draft: &mut Draft, key: &str, default: Option<&str>) -> String {
    let name = draft.take(key).or(default.map(str::to_owned)).unwrap_or_default();
    let Err(problem) = GroupSection::check_name(&name) else { return name };
    draft.tasks.push(format!("replace <{key}>: {key} {}", problem.escape_debug()));
    format!("<{key}>")
}

/// Returns a valid host, or else a placeholder.
fn host(draft: &mut Draft, key: &str) -> Option<String> {
    let host = draft.take(key)?;
    if !host_port::is_host(&host) {
        draft.tasks.push(format!("replace <{key}>: `{}` is not a host name or an IP address", shown(&host)));
        return Some(format!("<{key}>"));
    }
    Some(if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host })
}

/// RocketMQ takes port 0 as its default.
fn port(draft: &mut Draft, key: &str) -> Option<u16> {
    let text = draft.take(key)?;
    let report = |_: &_| {
        draft.tasks.push(format!("check the default used for {key}: `{}` is not a port", shown(&text)))
    };
    text.parse().inspect_err(report).ok().filter(|port| *port != 0)
}
