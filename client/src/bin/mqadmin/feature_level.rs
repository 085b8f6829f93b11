//! `feature-level show` and `feature-level raise`.

use clap::Subcommand;
use mq_client::admin::{Admin, GroupView, MemberView};
use mq_protocol::feature_level::TOPIC_PLACEMENT;
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show each group's level and the highest level each member supports
    Show,
    /// Raise all groups if every node supports the level; rules out a rollback to a release that does not
    Raise {
        /// Target level; the latest by default
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        to: Option<u32>,
        /// Raise only the name servers
        #[arg(long = "nameServers")]
        name_servers: bool,
    },
}

pub(crate) async fn run(options: &GlobalOptions, admin: &Admin, command: Command) -> CliResult {
    match command {
        Command::Show => show(options, admin).await,
        Command::Raise { to, name_servers } => {
            let (raised, level) = if name_servers {
                ("the name servers", admin.raise_name_server_feature_level(to).await?)
            } else {
                ("all groups", admin.raise_feature_level(to).await?)
            };
            if !name_servers && level >= TOPIC_PLACEMENT {
                let note = "the level is raised, but not every FIFO topic has a stored placement; repeat the command";
                admin.store_placements().await.map_err(|error| CliError::from(error).with_note(note))?;
            }
            if options.json {
                return output::json(&json!({ "level": level }));
            }
            output::line(format!("{raised} are at feature level {level}"))
        }
    }
}

async fn show(options: &GlobalOptions, admin: &Admin) -> CliResult {
    // `cluster_status` would leave out broker groups that cannot be listed.
    admin.broker_groups().await?;
    let status = admin.cluster_status().await?;
    let groups = status.name_group.iter().chain(&status.broker_groups);
    for group in groups.clone().filter(|group| group.feature_level().is_none()) {
        output::warning(format!("the feature level of {} is unknown", group.name));
    }
    if options.json {
        return output::json(&json!({ "groups": groups.map(group_json).collect::<Vec<_>>() }));
    }
    let text = |level: Option<u32>| level.map_or_else(|| "?".to_owned(), |level| level.to_string());
    let mut rows = Vec::new();
    for group in groups {
        for view in &group.members {
            let (level, supported) = (text(group.feature_level()), text(view.max_feature_level()));
            rows.push(vec![group.name.clone(), view.member.node.clone(), level, supported]);
        }
    }
    output::table(&["GROUP", "NODE", "LEVEL", "SUPPORTED"], rows)
}

fn group_json(group: &GroupView) -> Value {
    let member =
        |view: &MemberView| json!({ "node": view.member.node, "supported": view.max_feature_level() });
    let members: Vec<_> = group.members.iter().map(member).collect();
    json!({ "name": group.name, "level": group.feature_level(), "members": members })
}
