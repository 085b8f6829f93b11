//! Changes the log level, the only setting of a name server that needs no restart.

use mq_node::settings;
use mq_protocol::cluster::settings_admin_server::SettingsAdmin;
use mq_protocol::cluster::{Setting, UpdateSettingsRequest, UpdateSettingsResponse};
use mq_runtime::telemetry::{self, LogLevel};
use tonic::{Request, Response};

use super::status;
use crate::config::Config;
use crate::config::full::FullConfig;
use crate::error::NameError;

pub(super) struct SettingsApi {
    node: String,
    configured_level: LogLevel,
}

impl SettingsApi {
    pub(super) fn new(config: &Config) -> Self {
        Self { node: config.node.clone(), configured_level: config.logging.level }
    }

    pub(super) fn level(&self) -> LogLevel {
        telemetry::changed_level().unwrap_or(self.configured_level)
    }

    /// Returns the setting that now applies, and whether it changed.
    pub(super) fn update(&self, requested: &[Setting]) -> Result<(Setting, bool), NameError> {
        let parse = |_, setting: &Setting| match setting.key.trim().trim_start_matches("raftmq.") {
            LogLevel::KEY => settings::parse_level(setting),
            key => Err(settings::not_changeable::<FullConfig>(key, "`logging.level`")),
        };
        settings::check_size(requested).map_err(NameError::BadRequest)?;
        let level = requested.iter().try_fold(None, parse).map_err(NameError::BadRequest)?;
        let changed = level != telemetry::changed_level();
        Ok((settings::set_level(level, self.configured_level).map_err(NameError::Forbidden)?, changed))
    }
}

#[tonic::async_trait]
impl SettingsAdmin for SettingsApi {
    async fn update_settings(
        &self,
        request: Request<UpdateSettingsRequest>,
    ) -> tonic::Result<Response<UpdateSettingsResponse>> {
        let outcome = self.update(&request.get_ref().settings);
        Ok(Response::new(UpdateSettingsResponse {
            result: Some(status::result(&outcome.clone().map(|(_, changed)| changed))),
            node: self.node.clone(),
            settings: outcome.into_iter().map(|(setting, _)| setting).collect(),
            groups: Vec::new(),
        }))
    }
}
