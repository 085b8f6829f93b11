//! Options that all commands share.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use clap::{Arg, Args, Command};
use futures::future::join_all;
use mq_client::Client;
use mq_client::admin::Scope;
use mq_client::admin::cluster::BrokerGroups;
use mq_client::admin::{Admin, AdminError};
use mq_remoting::migration::CLUSTER_ALIASES;
use mq_runtime::host_port::{self, NAME_SERVER_VARIABLE};

use crate::error::{CliError, CliResult};
use crate::output;
use crate::security::SecurityOptions;

/// Long enough for the round trips of the `wan` timer profile.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const LOCAL_NAME_SERVER: &str = "127.0.0.1:9876";
const LOCAL_BROKER: &str = "127.0.0.1:10911";
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// Server selection, security and output format.
#[derive(Debug, Clone, Args)]
pub(crate) struct GlobalOptions {
    /// Name servers as host:port, separated by `,` or `;` [env: NAMESRV_ADDR] [default: a local name server,
    /// or else a local broker]
    #[arg(short = 'n', long, alias = "namesrvAddr", global = true, value_name = "ADDRESSES", value_parser = address_list)]
    pub(crate) namesrv: Option<String>,
    /// Brokers to contact instead of name servers, by API address (port 10911)
    #[arg(long, global = true, value_name = "ADDRESSES", value_parser = address_list)]
    pub(crate) broker: Option<String>,
    /// Run the command only if the servers belong to this cluster. An update of a topic or consumer group also
    /// extends it to every broker group
    #[arg(short = 'c', long = "clusterName", alias = "cluster", global = true, value_name = "NAME")]
    pub(crate) cluster_name: Option<String>,
    /// Print JSON, one value per line
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Request timeout, including retries [default: 5s; 10s for sends and acks]
    #[arg(long, global = true, value_name = "TIME", value_parser = time_limit)]
    pub(crate) timeout: Option<Duration>,
    #[command(flatten)]
    pub(crate) security: SecurityOptions,
    /// Whether the default server is the local name server, as opposed to the local broker.
    #[arg(skip)]
    pub(crate) has_local_name_server: bool,
}

impl GlobalOptions {
    /// Returns a producer that sends bodies as they are, so that the broker's limit applies to them.
    pub(crate) fn producer(&self) -> CliResult<mq_client::ProducerBuilder> {
        let limit = mq_protocol::internal::BODY_BYTES_LIMIT_MAX;
        Ok(self.client()?.producer().compression(false).body_bytes_max(limit))
    }

    pub(crate) fn client(&self) -> CliResult<Client> {
        let mut name_servers = split(self.namesrv.as_deref());
        let mut brokers = split(self.broker.as_deref());
        if name_servers.is_empty() && brokers.is_empty() {
            name_servers = name_servers_from_environment()?;
        }
        if name_servers.is_empty() && brokers.is_empty() {
            if self.has_local_name_server {
                name_servers.push(LOCAL_NAME_SERVER.to_owned());
            } else {
                brokers.push(LOCAL_BROKER.to_owned());
            }
        }
        Ok(self
            .security
            .apply(Client::builder())
            .connect_timeout(CONNECT_TIMEOUT)
            .name_servers(name_servers)
            .brokers(brokers)
            .build()?)
    }

    pub(crate) fn admin(&self) -> CliResult<Admin> {
        Ok(self.client()?.admin().timeout(self.timeout.unwrap_or(Duration::from_secs(5))))
    }

    /// Returns the broker groups in `named`, or all of them if it is empty.
    pub(crate) async fn broker_groups(&self, named: &[String]) -> CliResult<BrokerGroups> {
        Ok(self.all_broker_groups(named).await?.select(named)?)
    }

    /// Returns all broker groups, which must include those in `named`.
    pub(crate) async fn all_broker_groups(&self, named: &[String]) -> CliResult<BrokerGroups> {
        let groups = BrokerGroups::including(self.admin()?, named, self.timeout.is_some()).await?;
        // Without name servers, a broker group whose members are all down is not listed at all.
        let mut addresses = split(self.broker.as_deref().filter(|_| self.namesrv.is_none()));
        let members = || groups.entries().iter().flat_map(|entry| &entry.members);
        addresses.retain(|address| members().all(|member| member.api_address != *address));
        let statuses =
            join_all(addresses.iter().map(|address| groups.admin.broker_status(address, ""))).await;
        for (address, status) in addresses.iter().zip(statuses) {
            if let Err(error) = status {
                output::warning(format!("the broker groups of {address} may be missing: {error}"));
            }
        }
        Ok(groups)
    }

    /// Returns the scope of a change. `-c` selects every broker group, as in RocketMQ.
    pub(crate) fn scope(&self, named: &[String]) -> Scope {
        match named {
            [] if self.cluster_name.is_some() => Scope::Everywhere,
            [] => Scope::Default,
            _ => Scope::Named(named.to_vec()),
        }
    }

    /// Chooses between the local name server and the local broker if no address is given. If the only name server is a
    /// broker that has none, such as `mqbroker dev`, uses it as a broker.
    pub(crate) async fn select_default_server(&mut self) -> CliResult {
        if self.broker.is_some() {
            return Ok(());
        }
        let named = match self.namesrv.as_deref() {
            Some(list) => host_port::split_list(list),
            None => name_servers_from_environment()?,
        };
        match &named[..] {
            [] => {
                self.has_local_name_server = self.prefers_name_server(LOCAL_NAME_SERVER, LOCAL_BROKER).await?
            }
            [address] if self.is_standalone_broker(address).await? => {
                (self.namesrv, self.broker) = (None, Some(address.clone()));
            }
            _ => {}
        }
        Ok(())
    }

    async fn is_standalone_broker(&self, address: &str) -> CliResult<bool> {
        let admin = self.admin()?;
        // A broker does not implement this request.
        if !matches!(admin.cluster_names().await, Err(AdminError::Failed(_))) {
            return Ok(false);
        }
        let status = admin.broker_status(address, "").await;
        Ok(status.is_ok_and(|status| status.groups.iter().all(|group| !group.uses_name_servers)))
    }

    /// An open port does not prove that there is a name server: `mqbroker dev` listens on it too.
    async fn prefers_name_server(&self, name_server: &str, broker: &str) -> CliResult<bool> {
        let is_open = is_listening(name_server);
        if !is_open || !is_listening(broker) {
            return Ok(is_open);
        }
        let admin = Self { namesrv: Some(name_server.to_owned()), ..self.clone() }.admin()?;
        Ok(matches!(admin.cluster_names().await, Ok(_) | Err(AdminError::Refused(_))))
    }

    /// Returns the timeout of a send or an ack.
    pub(crate) fn message_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(10))
    }

    /// Selects the name servers, for a command that only they serve. Any given brokers must belong to their cluster.
    pub(crate) async fn select_name_servers(mut self, broker: Option<&str>) -> CliResult<Self> {
        let brokers: Vec<_> = self.broker.as_deref().into_iter().chain(broker).collect();
        self.broker = (!brokers.is_empty()).then(|| brokers.join(","));
        if self.namesrv.is_none() {
            self.namesrv = Some(name_servers_from_environment()?.join(",")).filter(|list| !list.is_empty());
        }
        if self.namesrv.is_none() {
            if self.broker.is_some() {
                let text =
                    format!("the name servers store users and rules; use -n or set {NAME_SERVER_VARIABLE}");
                return Err(CliError::usage(text));
            }
            self.namesrv = Some(LOCAL_NAME_SERVER.to_owned());
        }
        self.check_cluster().await?;
        Ok(Self { broker: None, ..self })
    }

    /// Fails if `-c` is given, or both name servers and brokers are, and they do not agree on the cluster.
    pub(crate) async fn check_cluster(&self) -> CliResult {
        if self.cluster_name.is_none() && (self.namesrv.is_none() || self.broker.is_none()) {
            return Ok(());
        }
        self.compare_cluster_names().await
    }

    /// Returns whether the cluster has inherited this name in a migration from RocketMQ.
    async fn is_cluster_alias(&self, name: &str) -> bool {
        let Some(admin) = self.admin().ok().filter(Admin::has_name_servers) else { return false };
        admin.get_kv(CLUSTER_ALIASES, name).await.is_ok()
    }

    /// Fails if the servers that respond belong to different clusters, or to another one than `-c` names.
    pub(crate) async fn compare_cluster_names(&self) -> CliResult {
        let reported = match self.admin()?.cluster_names().await {
            Ok(reported) => reported,
            Err(error) if self.cluster_name.is_some() => return Err(error.into()),
            // There is nothing to compare; the command reports unreachable servers itself.
            Err(_) => return Ok(()),
        };
        let (expected, source) = match (&self.cluster_name, reported.first()) {
            (Some(alias), Some((address, name))) if alias != name && self.is_cluster_alias(alias).await => {
                (name, format!("{address} belongs to"))
            }
            (Some(name), _) => (name, "-c specifies".to_owned()),
            (None, Some((address, name))) => (name, format!("{address} belongs to")),
            (None, None) => return Ok(()),
        };
        match reported.iter().find(|(_, name)| name != expected) {
            None => Ok(()),
            Some((address, name)) => Err(CliError::usage(format!(
                "{source} cluster {expected:?}, but {address} belongs to cluster {name:?}; nothing was changed"
            ))),
        }
    }
}

/// Fails if a global option has different values before and after a subcommand. clap would keep only the last one, which
/// defeats a shell alias that pins `-c`.
pub(crate) fn check_repeated_options(command: Command, arguments: &[OsString]) -> CliResult {
    fn declare_everywhere(command: Command, options: &[Arg]) -> Command {
        command.mut_subcommands(|subcommand| declare_everywhere(subcommand.args(options), options))
    }
    let local = |option: &Arg| option.clone().global(false);
    let options: Vec<_> =
        command.get_arguments().filter(|option| option.is_global_set()).map(local).collect();
    let matches = declare_everywhere(command.mut_args(|option| option.global(false)), &options)
        .get_matches_from(arguments);
    for option in options.iter().filter(|option| option.get_action().takes_values()) {
        let levels = std::iter::successors(Some(&matches), |level| Some(level.subcommand()?.1));
        let mut values = levels.filter_map(|level| level.get_raw(option.get_id().as_str())).flatten();
        if let Some(first) = values.next()
            && let Some(other) = values.find(|value| *value != first)
        {
            let name = option.get_long().unwrap_or_default();
            return Err(CliError::usage(format!("--{name} is given twice, as {first:?} and {other:?}")));
        }
    }
    Ok(())
}

/// Validates a list of addresses. An empty one, typically an unset shell variable, must not select the default servers.
pub(crate) fn address_list(list: &str) -> Result<String, String> {
    let addresses = host_port::split_list(list);
    if addresses.is_empty() {
        return Err("expected at least one host:port".to_owned());
    }
    addresses.iter().try_for_each(|address| host_port::check(address))?;
    Ok(list.to_owned())
}

/// Parses a duration from 1 ms to 24 h.
pub(crate) fn time_limit(text: &str) -> Result<Duration, String> {
    let limit = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let in_range = (Duration::from_millis(1)..=TIMEOUT_MAX).contains(&limit);
    in_range.then_some(limit).ok_or_else(|| "must be between 1ms and 24h".to_owned())
}

fn name_servers_from_environment() -> CliResult<Vec<String>> {
    let list = std::env::var_os(NAME_SERVER_VARIABLE).filter(|list| !list.is_empty());
    let list = list.map(|list| address_list(&list.to_string_lossy())).transpose();
    Ok(split(list.map_err(|reason| CliError::usage(format!("{NAME_SERVER_VARIABLE}: {reason}")))?.as_deref()))
}

fn split(addresses: Option<&str>) -> Vec<String> {
    host_port::split_list(addresses.unwrap_or(""))
}

fn is_listening(address: &str) -> bool {
    let address: Result<SocketAddr, _> = address.parse();
    address.is_ok_and(|address| TcpStream::connect_timeout(&address, Duration::from_millis(100)).is_ok())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use clap::Parser;

    #[tokio::test]
    async fn a_port_that_does_not_speak_grpc_is_not_a_name_server() {
        let [other, broker] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let addresses = [&other, &broker].map(|port| port.local_addr().expect("an address").to_string());
        std::thread::spawn(move || other.incoming().for_each(drop));
        let options = crate::Cli::parse_from(["mqadmin", "topic", "list"]).options;
        assert_eq!(options.prefers_name_server(&addresses[0], &addresses[1]).await, Ok(false));
    }
}
