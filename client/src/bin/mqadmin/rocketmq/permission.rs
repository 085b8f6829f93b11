//! `updateTopicPerm`, `wipeWritePerm` and `addWritePerm`.

use clap::Args;
use mq_client::admin::KvChange;
use mq_protocol::cluster::PutTopicRequest;
use mq_protocol::kv_namespaces::READ_ONLY_GROUPS;
use mq_protocol::plan::{Inventory, Scope, plan_topic};
use serde_json::json;

use super::Target;
use crate::error::CliResult;
use crate::options::GlobalOptions;
use crate::output;
use crate::resources::{self, TOPIC};

#[derive(Debug, Args)]
pub(crate) struct UpdateTopicPerm {
    #[command(flatten)]
    pub(super) target: Target,
    /// Topic name
    #[arg(short = 't', long)]
    topic: String,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    namespace: String,
    /// Permission: 2 = write, 4 = read, 6 = both
    #[arg(short = 'p', long)]
    perm: u32,
}

#[derive(Debug, Args)]
pub(crate) struct NamedBrokerGroup {
    /// Broker group
    #[arg(short = 'b', long = "brokerName", alias = "broker-group")]
    broker_group: String,
}

/// Changes the existing copies of a topic, and creates none.
pub(super) async fn update_topic(options: &GlobalOptions, arguments: UpdateTopicPerm) -> CliResult {
    let UpdateTopicPerm { topic: name, namespace, perm, .. } = arguments;
    let (name, groups) = ((namespace, name), options.broker_groups(&[]).await?);
    let topic = PutTopicRequest {
        namespace: name.0.clone(),
        name: name.1.clone(),
        permission: Some(perm),
        ..Default::default()
    };
    let plan = |cluster: &Inventory| {
        let mut plan = plan_topic(cluster, &topic.clone().into(), &Scope::Default)?;
        plan.steps.retain(|step| !step.creates);
        Ok(plan)
    };
    resources::print(options, TOPIC, &groups.change_topic(&name, plan).await?)
}

/// Makes the change that the name servers make for RocketMQ's own tool, so that either tool can undo it.
pub(super) async fn set_writable(
    options: &GlobalOptions,
    named: NamedBrokerGroup,
    writable: bool,
) -> CliResult {
    let name = named.broker_group;
    let admin = options.broker_groups(std::slice::from_ref(&name)).await?.admin;
    let change = match writable {
        true => admin.delete_kv(READ_ONLY_GROUPS, &name, None).await?,
        false => admin.put_kv(READ_ONLY_GROUPS, &name, "true", Some(0)).await?,
    };
    if !writable {
        output::warning(format!(
            "gRPC and Rust clients still send to {name}; `mqadmin broker-group drain` stops them"
        ));
    }
    let changed = matches!(change, KvChange::Done { changed: true, .. });
    if options.json {
        return output::json(&json!({ "broker_group": name, "writable": writable, "changed": changed }));
    }
    let state = if writable { "writable" } else { "read-only" };
    output::line(format!(
        "{name} is {} {state} for remoting clients",
        if changed { "now" } else { "already" }
    ))
}
