//! The text of `namesrv.toml` and `broker.toml`. The plan admits no value that TOML would have to escape.

use super::plan::{BROKER_API_PORT, CLIENT_PORT, Host, NAME_API_PORT, PROBE_PORT, Plan};

const BROKER_RAFT_PORT: u16 = 10912;
const NAME_RAFT_PORT: u16 = 9878;
const KEEP_ORDER: &str = "# Identical on every member. The order assigns the member ids, so never change it.";

pub(super) fn name_server(plan: &Plan, node: &str) -> String {
    let listeners = [("api", NAME_API_PORT), ("raft", NAME_RAFT_PORT), ("metrics", 9879)];
    let member = |(node, host): (&str, &Host)| {
        let (raft, api) = (host.address(NAME_RAFT_PORT), host.address(NAME_API_PORT));
        format!("  {{ node = \"{node}\", raft = \"{raft}\", api = \"{api}\" }},\n")
    };
    let members: String = plan.name_servers().map(member).collect();
    let name = format!("[name]\n{KEEP_ORDER}\nmembers = [\n{members}]\n");
    let timers = format!("[timers]\nprofile = \"{}\"\n", plan.timers);
    [vec![head(plan, node, "namesrv", &listeners), name, timers], security(plan)].concat().join("\n")
}

pub(super) fn broker(plan: &Plan, node: &str) -> String {
    let listeners = [
        ("client", CLIENT_PORT),
        ("api", BROKER_API_PORT),
        ("raft", BROKER_RAFT_PORT),
        ("metrics", 5557),
        ("admin", PROBE_PORT),
    ];
    let member = |(node, host): (&str, &Host)| {
        let [raft, api, client] =
            [BROKER_RAFT_PORT, BROKER_API_PORT, CLIENT_PORT].map(|port| host.address(port));
        format!("  {{ node = \"{node}\", raft = \"{raft}\", api = \"{api}\", client = \"{client}\" }},\n")
    };
    let members: String = plan.brokers().map(member).collect();
    let name_servers = plan.name_server_addresses();
    let mut tables = vec![head(plan, node, "broker", &listeners)];
    tables.extend(plan.overrides.tables());
    tables.push(format!("[name]\nmembers = [\"{}\"]\n", name_servers.join("\", \"")));
    for (name, port) in plan.groups() {
        tables.push(format!("[[broker.group]]\nname = \"{name}\"\n{KEEP_ORDER}\nmembers = [\n{members}]\n"));
        tables.push(format!("[[remoting.port]]\ngroup = \"{name}\"\nlisten = \"{}\"\n", listen(plan, port)));
    }
    tables.extend(security(plan));
    tables.join("\n")
}

fn listen(plan: &Plan, port: u16) -> String {
    format!("{}:{port}", if plan.ipv6 { "[::]" } else { "0.0.0.0" })
}

fn head(plan: &Plan, node: &str, server: &str, listeners: &[(&str, u16)]) -> String {
    let listener = |(name, port): &(&str, u16)| format!("{name}_listen = \"{}\"\n", listen(plan, *port));
    let (cluster, listeners) = (&plan.cluster, listeners.iter().map(listener).collect::<String>());
    let anonymous = if plan.allow_anonymous { "\nallow_anonymous = true\n" } else { "" };
    format!(
        "cluster = \"{cluster}\"\nnode = \"{node}\"\ndata = \"{}/{server}\"\n\n{listeners}{anonymous}",
        plan.data_dir
    )
}

fn security(plan: &Plan) -> Vec<String> {
    if !plan.secure {
        return Vec::new();
    }
    let dir = &plan.config_dir;
    let files = format!("certificate = \"{dir}/tls/node.pem\"\nkey = \"{dir}/tls/node.key\"\n");
    let name = plan.custom_node_name().map(|name| format!("name = \"{name}\"\n")).unwrap_or_default();
    let mode = if plan.allow_plaintext { "permissive" } else { "required" };
    vec![
        format!("[tls]\nmode = \"{mode}\"\n{files}"),
        format!("[node_tls]\nmode = \"required\"\nca = \"{dir}/tls/ca.pem\"\n{files}{name}"),
        "[auth]\nmode = \"required\"\n".to_owned(),
    ]
}
