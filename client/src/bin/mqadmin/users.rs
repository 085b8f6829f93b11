//! The commands for users and their access rules, with the names and options of RocketMQ 5.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use mq_client::Cause;
use mq_client::admin::{Admin, AdminError};
use mq_protocol::acl::{self, InvalidAcl, Pattern};
use mq_protocol::cluster::acl_change::{self, Change};
use mq_protocol::cluster::{AclAction, AclChange, AclDecision, AclPolicy, AclRule, Secret, User, UserType};
use mq_runtime::random::Random;
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::{GlobalOptions, address_list};
use crate::output;
use crate::security::read_secret;

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user; without a password, generate one and print it once
    #[command(name = "createUser")]
    CreateUser(Targeted<CreateUser>),
    /// Change a user's password, type or status
    #[command(name = "updateUser")]
    UpdateUser(Targeted<UpdateUser>),
    /// Delete a user and its rules
    #[command(name = "deleteUser")]
    DeleteUser(Targeted<Username>),
    /// Show a user's type and status; passwords are never shown
    #[command(name = "getUser")]
    GetUser(Targeted<Username>),
    /// List users
    #[command(name = "listUser")]
    ListUser(Targeted<ListUser>),
    /// Give a user one rule per resource, replacing its earlier rule for that resource
    #[command(name = "createAcl", visible_alias = "updateAcl")]
    PutAcl(Targeted<PutAcl>),
    /// Delete some or all of a user's rules
    #[command(name = "deleteAcl")]
    DeleteAcl(Targeted<DeleteAcl>),
    /// Show a user's rules
    #[command(name = "getAcl")]
    GetAcl(Targeted<Subject>),
    /// List the rules of all users
    #[command(name = "listAcl")]
    ListAcl(Targeted<ListAcl>),
}

/// A command's arguments and RocketMQ's `-b` option.
#[derive(Debug, Args)]
pub(crate) struct Targeted<A: Args> {
    #[command(flatten)]
    arguments: A,
    /// Run the command only if this broker (API port 10911) belongs to the name servers' cluster. Users and rules apply
    /// to all brokers
    #[arg(short = 'b', long = "brokerAddr", value_parser = address_list)]
    broker_addr: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Username {
    /// User name, which is the access key
    #[arg(short = 'u', long)]
    username: String,
}

#[derive(Debug, Args)]
pub(crate) struct Password {
    /// Password, which is the secret key. Other users of this machine can see arguments; prefer --password-file
    #[arg(short = 'p', long, allow_hyphen_values = true, value_parser = secret)]
    password: Option<Secret>,
    /// File that contains the password, or `-` for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "password")]
    password_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct CreateUser {
    #[command(flatten)]
    user: Username,
    #[command(flatten)]
    password: Password,
    /// Normal, or Super for a user who may do everything
    #[arg(short = 't', long = "userType", default_value = "Normal")]
    user_type: UserType,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").args(["password", "password_file", "user_type", "user_status"]).required(true).multiple(true))]
pub(crate) struct UpdateUser {
    #[command(flatten)]
    user: Username,
    #[command(flatten)]
    password: Password,
    /// Normal or Super
    #[arg(short = 't', long = "userType")]
    user_type: Option<UserType>,
    /// A disabled user keeps its rules but cannot authenticate
    #[arg(short = 's', long = "userStatus", value_parser = ["enable", "disable"], ignore_case = true)]
    user_status: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ListUser {
    /// List only users whose name contains this text
    #[arg(short = 'f', long)]
    filter: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Subject {
    /// The user, as User:NAME
    #[arg(short = 's', long, value_parser = subject)]
    subject: String,
}

#[derive(Debug, Args)]
pub(crate) struct PutAcl {
    #[command(flatten)]
    user: Subject,
    /// Comma-separated: Topic:NAME, Group:NAME, Cluster:NAME or *. A name that ends in * is a prefix
    #[arg(short = 'r', long, required = true, value_delimiter = ',')]
    resources: Vec<Pattern>,
    /// Comma-separated: Pub, Sub, Create, Update, Delete, Get, List or All
    #[arg(short = 'a', long, required = true, value_delimiter = ',')]
    actions: Vec<AclAction>,
    /// Allow or Deny
    #[arg(short = 'd', long)]
    decision: AclDecision,
    /// Comma-separated IP addresses or CIDR blocks to which the rule applies [default: any]
    #[arg(short = 'i', long = "sourceIp", value_delimiter = ',')]
    source_ip: Vec<String>,
    /// Custom, or Default for a rule that applies only if no custom rule matches
    #[arg(long = "policyType", default_value = "Custom")]
    policy_type: AclPolicy,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteAcl {
    #[command(flatten)]
    user: Subject,
    /// Comma-separated resources of the rules to delete [default: all rules of both policy types]
    #[arg(short = 'r', long, value_delimiter = ',')]
    resources: Vec<Pattern>,
    /// Custom or Default
    #[arg(long = "policyType", default_value = "Custom", requires = "resources")]
    policy_type: AclPolicy,
}

#[derive(Debug, Args)]
pub(crate) struct ListAcl {
    /// List only rules whose subject, User:NAME, contains this text
    #[arg(short = 's', long)]
    subject: Option<String>,
    /// List only rules whose resource contains this text
    #[arg(short = 'r', long)]
    resource: Option<String>,
}

impl UserCommand {
    pub(crate) fn broker_address(&self) -> Option<&str> {
        match self {
            Self::CreateUser(Targeted { broker_addr, .. })
            | Self::UpdateUser(Targeted { broker_addr, .. })
            | Self::DeleteUser(Targeted { broker_addr, .. })
            | Self::GetUser(Targeted { broker_addr, .. })
            | Self::ListUser(Targeted { broker_addr, .. })
            | Self::PutAcl(Targeted { broker_addr, .. })
            | Self::DeleteAcl(Targeted { broker_addr, .. })
            | Self::GetAcl(Targeted { broker_addr, .. })
            | Self::ListAcl(Targeted { broker_addr, .. }) => broker_addr.as_deref(),
        }
    }
}

pub(crate) async fn run(options: &GlobalOptions, command: UserCommand) -> CliResult {
    let admin = options.admin()?;
    match command {
        UserCommand::CreateUser(create) => create_user(options, &admin, create.arguments).await,
        UserCommand::UpdateUser(Targeted {
            arguments: UpdateUser { user, password, user_type, user_status },
            ..
        }) => {
            let update = acl_change::UpdateUser {
                secret: password.read()?,
                r#type: user_type.map(Into::into),
                disabled: user_status.map(|status| status.eq_ignore_ascii_case("disable")),
            };
            print_change(options, &user.username, "updated", admin.update_user(&user.username, update).await?)
        }
        UserCommand::DeleteUser(Targeted { arguments: Username { username }, .. }) => {
            if !admin.delete_user(&username).await? {
                return Err(CliError::not_found(format!("user {username} does not exist")));
            }
            print_change(options, &username, "deleted", true)
        }
        UserCommand::GetUser(get) => {
            let user = admin.user(&get.arguments.username).await?;
            if options.json { output::json(&user_json(&user)) } else { print_users(options, &[user]) }
        }
        UserCommand::ListUser(list) => {
            let (mut users, filter) = (admin.users().await?, list.arguments.filter.unwrap_or_default());
            users.retain(|user| user.name.contains(&filter));
            print_users(options, &users)
        }
        UserCommand::PutAcl(Targeted { arguments: put, .. }) => {
            let name = &put.user.subject;
            print_change(options, name, "rules updated", admin.put_rules(name, put.rules()).await?)
        }
        UserCommand::DeleteAcl(Targeted { arguments: delete, .. }) => {
            let name = &delete.user.subject;
            if !admin.change_acl(delete.changes()).await? {
                return Err(CliError::not_found(format!(
                    "user {name} has no such rule; getAcl shows its rules and their policy types"
                )));
            }
            print_change(options, name, "rules deleted", true)
        }
        UserCommand::GetAcl(get) => print_rules(options, &[admin.user(&get.arguments.subject).await?]),
        UserCommand::ListAcl(Targeted { arguments: ListAcl { subject, resource }, .. }) => {
            let (subject, resource) = (subject.unwrap_or_default(), resource.unwrap_or_default());
            let mut users = admin.users().await?;
            users.retain(|user| format!("User:{}", user.name).contains(&subject));
            users.iter_mut().for_each(|user| user.rules.retain(|rule| rule.resource.contains(&resource)));
            print_rules(options, &users)
        }
    }
}

async fn create_user(options: &GlobalOptions, admin: &Admin, create: CreateUser) -> CliResult {
    let CreateUser { user: Username { username }, password, user_type } = create;
    if let Some(secret) = password.read()? {
        let changed = admin.create_user(&username, &secret.value, user_type).await?;
        return print_change(options, &username, "created", changed);
    }
    let random = Random::from_os();
    let password = format!("{:016x}{:016x}", random.u64(), random.u64());
    admin.create_user(&username, &password, user_type).await.map_err(|error| match error {
        AdminError::Unavailable(Cause::Connect { .. }) => CliError::from(error),
        AdminError::Unavailable(_) => CliError::from(error)
            .with_note("if the user was created nevertheless, set its password with updateUser"),
        error => error.into(),
    })?;
    if options.json {
        return output::json(&json!({ "user": username, "changed": true, "password": password }));
    }
    output::line(format!("user {username}: created\npassword: {password}"))
}

impl Password {
    fn read(self) -> CliResult<Option<Secret>> {
        let from_file = self.password_file.as_deref().map(read_secret).transpose()?;
        Ok(from_file.map(|value| Secret { value }).or(self.password))
    }
}

impl PutAcl {
    fn rules(&self) -> Vec<AclRule> {
        let rule = |resource: &Pattern| AclRule {
            policy: self.policy_type.into(),
            resource: resource.to_string(),
            actions: self.actions.iter().map(|&action| action.into()).collect(),
            sources: self.source_ip.clone(),
            decision: self.decision.into(),
        };
        self.resources.iter().map(rule).collect()
    }
}

impl DeleteAcl {
    fn changes(&self) -> Vec<AclChange> {
        let change = |resource| {
            let delete = acl_change::DeleteRules { policy: self.policy_type.into(), resource };
            AclChange { user: self.user.subject.clone(), change: Some(Change::DeleteRules(delete)) }
        };
        let all = self.resources.is_empty().then(String::new);
        self.resources.iter().map(Pattern::to_string).chain(all).map(change).collect()
    }
}

fn print_change(options: &GlobalOptions, user: &str, what: &str, changed: bool) -> CliResult {
    if options.json {
        return output::json(&json!({ "user": user, "changed": changed }));
    }
    output::line(format!("user {user}: {}", if changed { what } else { "unchanged" }))
}

fn status(user: &User) -> &'static str {
    if user.disabled { "disable" } else { "enable" }
}

pub(crate) fn user_json(user: &User) -> Value {
    let rules: Vec<_> = user.rules.iter().map(|rule| rule_json(user, rule)).collect();
    json!({ "user": user.name, "type": user.r#type().to_string(), "status": status(user), "rules": rules })
}

pub(crate) fn print_users(options: &GlobalOptions, users: &[User]) -> CliResult {
    let row = |user: &User| {
        vec![
            user.name.clone(),
            user.r#type().to_string(),
            status(user).to_owned(),
            user.rules.len().to_string(),
        ]
    };
    let (values, rows) = users.iter().map(|user| (user_json(user), row(user))).unzip();
    output::records(options, values, &["USER", "TYPE", "STATUS", "RULES"], rows)
}

fn actions(rule: &AclRule) -> Vec<String> {
    rule.actions().map(|action| action.to_string()).collect()
}

fn rule_json(user: &User, rule: &AclRule) -> Value {
    json!({
        "subject": format!("User:{}", user.name),
        "policy": rule.policy().to_string(),
        "resource": rule.resource,
        "actions": actions(rule),
        "sources": rule.sources,
        "decision": rule.decision().to_string(),
    })
}

pub(crate) fn print_rules(options: &GlobalOptions, users: &[User]) -> CliResult {
    let row = |user: &User, rule: &AclRule| {
        vec![
            format!("User:{}", user.name),
            rule.policy().to_string(),
            rule.resource.clone(),
            actions(rule).join(","),
            if rule.sources.is_empty() { "any".to_owned() } else { rule.sources.join(",") },
            rule.decision().to_string(),
        ]
    };
    let rules = users.iter().flat_map(|user| user.rules.iter().map(move |rule| (user, rule)));
    let (values, rows) = rules.map(|(user, rule)| (rule_json(user, rule), row(user, rule))).unzip();
    output::records(
        options,
        values,
        &["SUBJECT", "POLICY", "RESOURCE", "ACTIONS", "SOURCES", "DECISION"],
        rows,
    )
}

/// Trims a password, as RocketMQ does. It is validated later, because clap's errors quote the value.
fn secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret { value: text.trim().to_owned() })
}

/// Returns the name in `User:NAME`.
fn subject(text: &str) -> Result<String, InvalidAcl> {
    match text.trim().split_once(':') {
        Some((kind, name)) if kind.eq_ignore_ascii_case("user") => {
            acl::user_name(name).map(|()| name.to_owned())
        }
        _ => Err(InvalidAcl("expected User:NAME".to_owned())),
    }
}
