//! The connections of a command, and the view of both clusters with which each of its rounds begins.

use std::collections::BTreeSet;
use std::fmt::Display;

use mq_client::Credentials;
use mq_client::admin::Admin;
use mq_client::admin::cluster::Cluster;
use mq_protocol::cluster::TopicInfo;
use mq_protocol::plan::Name;
use mq_remoting::listings::MASTER_ID;
use mq_remoting::migration::{Kind, Remainder, Source};
use mq_remoting::routes::READ_ONLY_GROUPS;
use serde_json::json;

use super::backlog::Sends;
use super::filters::Filters;
use super::pending::Scans;
use super::producers::Senders;
use super::remote::{Pool, Server, SourceSecurity};
use super::rocketmq::{Pools, RocketMq};
use super::store::Store;
use super::wheels::Wheels;
use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{metadata, output, printable};

pub(super) struct Context<'a> {
    pub options: &'a GlobalOptions,
    pub admin: Admin,
    pub rocketmq: Pools,
    /// For the requests that RaftMQ serves only over remoting.
    pub raftmq: Pool,
    pub scans: Scans,
    pub sends: Sends,
    pub filters: Filters,
    pub senders: Senders,
    pub wheels: Wheels,
    pub dry_run: bool,
    /// Whether `--carry` is given.
    pub carries: bool,
}

pub(super) struct View {
    pub old: RocketMq,
    pub new: Cluster,
    /// The broker groups that `wipeWritePerm` has closed.
    pub read_only_groups: BTreeSet<String>,
    /// Newer than the others, so that no round undoes the permissions of a stage that another command has begun.
    pub store: Store,
}

pub(super) fn name(name: &str) -> Name {
    (String::new(), name.to_owned())
}

/// Fails unless RaftMQ's name servers respond. Both systems take their address from the same option and variable.
pub(super) async fn require_name_servers(options: &GlobalOptions) -> CliResult {
    let admin = options.admin()?;
    if !admin.has_name_servers() {
        return Err(CliError::usage("RaftMQ's name servers store the migration; name them with -n"));
    }
    match Store::read(&admin).await {
        Err(error) if error.may_pass() => {
            Err(error.with_note("-n and NAMESRV_ADDR must name RaftMQ's name servers, not RocketMQ's"))
        }
        result => result.map(drop),
    }
}

impl Pools {
    pub(super) fn new(options: &GlobalOptions, security: &SourceSecurity) -> CliResult<Self> {
        Ok(Self { name_servers: Pool::new(options, None, None), brokers: security.pool(options)? })
    }
}

impl<'a> Context<'a> {
    pub(super) fn new(
        options: &'a GlobalOptions,
        security: &SourceSecurity,
        dry_run: bool,
    ) -> CliResult<Self> {
        let (admin, (credentials, tls)) = (options.admin()?, options.security.loaded());
        let raftmq = Pool::new(options, credentials.as_ref().map(Credentials::keys), tls.clone());
        Ok(Self {
            options,
            admin,
            rocketmq: Pools::new(options, security)?,
            raftmq,
            scans: Scans::default(),
            sends: Sends::default(),
            filters: Filters::default(),
            senders: Senders::default(),
            wheels: Wheels::default(),
            dry_run,
            carries: false,
        })
    }

    /// Returns whether the messages that RocketMQ has yet to deliver are going to be copied.
    pub(super) fn will_carry(&self, view: &View) -> bool {
        self.carries || view.store.source.carry.is_some()
    }

    pub(super) async fn cluster_name(&self) -> CliResult<String> {
        let name = self.admin.cluster_names().await?.pop().map(|(_, name)| name);
        name.ok_or_else(|| CliError::unavailable("no name server of RaftMQ responds"))
    }

    pub(super) async fn cluster(&self) -> CliResult<Cluster> {
        metadata::read_cluster(&self.options.all_broker_groups(&[]).await?, "RaftMQ is incomplete").await
    }

    pub(super) async fn view(&self) -> CliResult<View> {
        let store = Store::started(&self.admin).await?;
        if store.is_suspended() {
            return Err(CliError::rejected(
                "a restore has suspended the migration; once the original cluster has stopped, repeat `mqadmin migrate start`",
            ));
        }
        self.view_of(&store.source).await
    }

    /// Like [`Self::view`], for a migration that may not have started.
    pub(super) async fn view_of(&self, source: &Source) -> CliResult<View> {
        let (old, new) = tokio::try_join!(RocketMq::read(&self.rocketmq, source), self.cluster())?;
        let read_only_groups =
            self.admin.list_kv(READ_ONLY_GROUPS).await?.entries.into_iter().map(|entry| entry.key).collect();
        Ok(View { old, new, read_only_groups, store: Store::read(&self.admin).await? })
    }

    /// Returns the remoting address of a broker group, as the applications get it.
    pub(super) fn broker_group(&self, view: &View, group: &str) -> CliResult<Server> {
        let address = view
            .old
            .name_servers
            .iter()
            .find_map(|(_, info)| info.brokers.get(group)?.addresses.get(&MASTER_ID));
        let missing =
            || CliError::unavailable(format!("{group} is not registered in RocketMQ's name servers"));
        Ok(self.raftmq.server(group, address.ok_or_else(missing)?))
    }

    /// Prints a step. A closed pipe must not interrupt the steps after it.
    pub(super) fn step(&self, subject: &str, text: impl Display) {
        let _ = match self.options.json {
            true => output::json(
                &json!({ "subject": subject, "step": text.to_string(), "applied": !self.dry_run }),
            ),
            false => output::line(printable::text(format!("{subject}: {text}"))),
        };
    }
}

impl View {
    /// Returns a topic's copies in RaftMQ with their broker groups.
    pub(super) fn copies(&self, topic: &str) -> Vec<(&str, &TopicInfo)> {
        self.new.inventory.topic(&name(topic))
    }

    /// Returns a remainder for each of RocketMQ's servers that could not be read.
    pub(super) fn unknown(&self) -> Vec<Remainder> {
        let failed = self.old.failures.iter().map(|(broker, error)| Remainder {
            broker: broker.clone(),
            ..Remainder::new(Kind::Unknown, error.to_string())
        });
        let absent = |name: &String| Remainder::new(Kind::Unknown, "no master is registered").on(name);
        failed.chain(self.old.without_master.iter().map(absent)).collect()
    }
}
