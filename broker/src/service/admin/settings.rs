//! Reports and changes the settings of a running broker.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use mq_protocol::cluster::{
    GetConfigRequest, GetConfigResponse, Setting, SettingsCommand, UpdateSettingsRequest,
    UpdateSettingsResponse,
};
use mq_protocol::message::BODY_LIMIT;
use mq_protocol::{command, feature_level};
use mq_runtime::telemetry::{self, LogLevel};

use super::{AdminService, ok};
use crate::config::changes::{Changes, is_retention};
use crate::config::{BrokerConfig, LimitsSection};
use crate::group::{BrokerGroup, encode_command};
use crate::model::{BrokerError, Error, ErrorCode, RequestContext, Result};
use crate::service::{Replica, traced};

/// How long a follower waits to apply a committed change before it responds, so that it reports the new value.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl AdminService {
    /// Returns the effective settings as TOML. Comments list the changes made at run time.
    pub async fn get_config(&self, cx: &RequestContext, _: &GetConfigRequest) -> Result<GetConfigResponse> {
        let (started, groups) = (&self.broker.config, &self.broker.cluster.groups);
        let mut notes = Vec::new();
        for group in groups.iter() {
            let note = |(key, value): (String, String)| {
                let (name, own) = (&group.name, started.value(&key));
                format!(
                    "Changed at run time in broker group {name}: {key} = {value} (this node's settings: {own})"
                )
            };
            notes.extend(group.stored_settings().into_iter().map(note));
        }
        let all: Vec<_> = groups.iter().map(|group| group.stored_settings()).collect();
        let mut common = all.first().cloned().unwrap_or_default();
        common.retain(|key, value| all.iter().all(|stored| stored.get(key) == Some(value)));
        if all.iter().any(|stored| *stored != common) {
            notes.push("Where the broker groups differ, this node's own settings are shown.".to_owned());
        }
        match (telemetry::changed_level(), telemetry::environment_filter()) {
            (Some(level), _) => {
                notes.push(format!("Changed until the next restart: {} = \"{level}\"", LogLevel::KEY))
            }
            (None, Some(filter)) => notes.push(format!("MQ_LOG={filter:?} overrides {}", LogLevel::KEY)),
            (None, None) => {}
        }
        let config = self.effective_config(&common);
        let toml = toml::to_string(&config).unwrap_or_else(|error| format!("# {error}\n"));
        let toml = notes.iter().map(|note| format!("# {note}\n")).collect::<String>() + &toml;
        traced(cx, "get_config", async { Ok(GetConfigResponse { node: config.node, toml }) }).await
    }

    /// Returns the settings in effect for this node's member of a broker group.
    pub(crate) fn replica_config(&self, replica: Replica<'_>) -> BrokerConfig {
        self.effective_config(&replica.0.stored_settings())
    }

    /// Returns this node's settings with the current log level, overridden by those that a broker group stores.
    fn effective_config(&self, stored: &BTreeMap<String, String>) -> BrokerConfig {
        let mut config = self.broker.config.with_stored(stored);
        config.logging.level = telemetry::changed_level().unwrap_or(config.logging.level);
        config
    }

    /// Changes this process's log level, and the stored settings of the named broker group or of all on this node.
    pub async fn update_settings(
        &self,
        cx: &RequestContext,
        request: &UpdateSettingsRequest,
    ) -> Result<UpdateSettingsResponse> {
        let config = &self.broker.config;
        let invalid = |problem| Error::new(ErrorCode::BadRequest, problem);
        let Changes { level, stored, fixed } = Changes::parse(config, &request.settings).map_err(invalid)?;
        let mut groups = match request.group.as_str() {
            "" => config.data_groups().map(|group| group.name.clone()).collect(),
            name => vec![name.to_owned()],
        };
        if stored.is_empty() {
            groups.clear();
        } else if groups.is_empty() {
            return Err(invalid(format!(
                "{} stores no broker group, so only its log level can change",
                config.node
            )));
        }
        let results = join_all(groups.iter().map(|group| self.store_settings(cx, group, &stored))).await;
        let mut changed = level.is_some_and(|level| level != telemetry::changed_level());
        for (group, result) in groups.iter().zip(results) {
            // A leader that got the request from this node has named the group already.
            let prefix = format!("{group}: ");
            let named = |error: Error| Error {
                message: prefix.clone() + error.message.trim_start_matches(&prefix),
                ..error
            };
            changed |= result.map_err(named)?;
        }
        let effective = |Setting { key, value }| {
            let value = value.or_else(|| Some(config.value(&key)));
            Setting { key, value }
        };
        let mut settings: Vec<_> = stored.into_iter().map(effective).chain(fixed).collect();
        if let Some(level) = level {
            let failed = |problem| Error::new(ErrorCode::InternalServerError, problem);
            settings.push(mq_node::settings::set_level(level, config.logging.level).map_err(failed)?);
        }
        Ok(UpdateSettingsResponse { result: Some(ok(changed)), node: config.node.clone(), settings, groups })
    }

    /// Commits `settings` in a broker group, and returns whether that changed any.
    async fn store_settings(&self, cx: &RequestContext, name: &str, settings: &[Setting]) -> Result<bool> {
        let request = UpdateSettingsRequest { settings: settings.to_vec(), group: name.to_owned() };
        let is_stored = |group: &BrokerGroup| {
            let stored = group.stored_settings();
            settings.iter().all(|setting| stored.get(&setting.key) == setting.value.as_ref())
        };
        // An earlier release stops its retention at a key that it does not know.
        if !settings.iter().all(|setting| is_retention(&setting.key)) {
            self.group(name)?
                .require_level(feature_level::RUNTIME_LIMITS, "changing this setting at run time")?;
        }
        if settings.iter().any(|setting| setting.key == "dead_letter_reserved_s") {
            self.group(name)?
                .require_level(feature_level::TOPIC_RETENTION, "a retention for dead letters")?;
        }
        let response = self.on_leader(cx, name, &request, |group, term, deadline| async move {
            let checked = self.broker.config.check_change(group.stored_settings(), settings);
            let limits = checked.map_err(|problem| Error::new(ErrorCode::BadRequest, problem))?;
            if settings
                .iter()
                .any(|setting| setting.key == "limits.body_bytes_max" && setting.value.is_some())
            {
                check_body_limit(&group, &limits)?;
            }
            let changed = !is_stored(&group);
            let item = encode_command(command::SETTINGS, &SettingsCommand { settings: settings.to_vec() });
            // A shorter retention is the way out of a full disk.
            let proposed = group.raft.propose_ignoring_capacity(term, vec![item], deadline).await;
            proposed.map_err(BrokerError::from)?;
            Ok(UpdateSettingsResponse { result: Some(ok(changed)), ..UpdateSettingsResponse::default() })
        });
        let (response, group) = (response.await?, self.group(name)?);
        let applied = async {
            while !is_stored(&group) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(LOCAL_APPLY_TIMEOUT, applied).await;
        Ok(response.result.is_some_and(|result| result.changed))
    }
}

/// Rejects a body limit above the default that `group` cannot honor. For a lower one, that is only a warning.
fn check_body_limit(group: &BrokerGroup, limits: &LimitsSection) -> Result<()> {
    let bytes = limits.body_bytes_max as usize;
    group.require_body_support([bytes].into_iter())?;
    match limits.frame_conflict(group.raft.item_limit()) {
        Some(problem) if bytes > BODY_LIMIT => return Err(Error::new(ErrorCode::BadRequest, problem)),
        Some(problem) => tracing::warn!(group = %group.name, "{problem}"),
        None => {}
    }
    Ok(())
}
