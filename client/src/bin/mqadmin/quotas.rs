//! `quota`: rate limits for topics, users and consumer groups.

use clap::{ArgGroup, Args, Subcommand};
use mq_client::admin::KvChange;
use mq_protocol::quota::{self, Kind, NAMESPACE, Quota, Subject};
use mq_runtime::config_file::parse_bytes;
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Limit the rates of a topic, user or consumer group in each broker group, replacing its earlier quota
    Set(SetQuota),
    /// List the quotas
    List,
    /// Delete a quota
    Delete(Named),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("subject").required(true).args(["topic", "user", "group"]))]
pub(crate) struct Named {
    /// Limit the sends to this topic; in a namespace, NAMESPACE%TOPIC
    #[arg(short = 't', long)]
    topic: Option<String>,
    /// Limit the sends of this user
    #[arg(short = 'u', long)]
    user: Option<String>,
    /// Limit the deliveries to this consumer group; in a namespace, NAMESPACE%GROUP
    #[arg(short = 'g', long)]
    group: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rates").required(true).multiple(true).args(["messages", "bytes"]))]
pub(crate) struct SetQuota {
    #[command(flatten)]
    named: Named,
    /// Messages per second
    #[arg(long, value_name = "COUNT")]
    messages: Option<u64>,
    /// Bytes of bodies and properties per second, such as 10MiB; not for a consumer group
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    bytes: Option<u64>,
}

impl Named {
    fn subject(&self) -> CliResult<Subject> {
        let names = [(Kind::Topic, &self.topic), (Kind::User, &self.user), (Kind::Group, &self.group)];
        let given = names.into_iter().find_map(|(kind, name)| Some((kind, name.as_deref()?)));
        let (kind, name) = given.unwrap_or((Kind::Topic, ""));
        Subject::new(kind, name).map_err(CliError::usage)
    }
}

fn as_json(Subject { kind, name }: &Subject, quota: &Quota) -> Value {
    json!({ "kind": kind.as_str(), "name": name, "messages": quota.messages, "bytes": quota.bytes })
}

pub(crate) async fn run(options: &GlobalOptions, command: QuotaCommand) -> CliResult {
    match command {
        QuotaCommand::Set(arguments) => set(options, &arguments).await,
        QuotaCommand::List => list(options).await,
        QuotaCommand::Delete(named) => delete(options, &named.subject()?).await,
    }
}

async fn set(options: &GlobalOptions, SetQuota { named, messages, bytes }: &SetQuota) -> CliResult {
    let subject = named.subject()?;
    let quota = Quota::new(subject.kind, *messages, *bytes).map_err(CliError::usage)?;
    options.admin()?.put_kv(NAMESPACE, &subject.key(), quota.encode(), None).await?;
    if options.json {
        return output::json(&as_json(&subject, &quota));
    }
    let rates = [(quota.messages, "messages"), (quota.bytes, "bytes")];
    let rates =
        Vec::from_iter(rates.into_iter().filter_map(|(rate, unit)| Some(format!("{} {unit}", rate?))));
    output::line(format!("{subject}: {} per second in each broker group", rates.join(" and ")))
}

async fn list(options: &GlobalOptions) -> CliResult {
    let mut quotas = Vec::new();
    for entry in options.admin()?.list_kv(NAMESPACE).await?.entries {
        match quota::decode(&entry.key, &entry.value) {
            Ok(decoded) => quotas.push(decoded),
            Err(error) => output::warning(format_args!("brokers ignore the entry {:?}: {error}", entry.key)),
        }
    }
    if options.json {
        let quotas = Vec::from_iter(quotas.iter().map(|(subject, quota)| as_json(subject, quota)));
        return output::json(&json!({ "quotas": quotas }));
    }
    let row = |(Subject { kind, name }, quota): (Subject, Quota)| {
        let rates =
            [quota.messages, quota.bytes].map(|rate| rate.map_or("-".to_owned(), |rate| rate.to_string()));
        [kind.as_str().to_owned(), name].into_iter().chain(rates).collect()
    };
    output::table(&["KIND", "NAME", "MESSAGES/S", "BYTES/S"], quotas.into_iter().map(row).collect())
}

async fn delete(options: &GlobalOptions, subject: &Subject) -> CliResult {
    match options.admin()?.delete_kv(NAMESPACE, &subject.key(), None).await? {
        KvChange::Done { changed: true, .. } if options.json => {
            output::json(&json!({ "kind": subject.kind.as_str(), "name": subject.name, "deleted": true }))
        }
        KvChange::Done { changed: true, .. } => output::line(format!("{subject}: quota deleted")),
        _ => Err(CliError::not_found(format!("{subject} has no quota"))),
    }
}
