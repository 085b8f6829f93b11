//! Translates RocketMQ's `broker.conf` to RaftMQ's settings.
//!
//! Every key is converted, explained or reported as unknown. What the file does not say becomes a `<placeholder>`,
//! which `config check` rejects. Only converted values are printed, because others may be credentials.

mod draft;
mod keys;
mod members;
#[cfg(test)]
mod tests;
mod values;

use std::path::Path;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use mq_node::{properties, settings};
use mq_runtime::config_file::{self, ConfigError};
use mq_runtime::exit::Exit;
use mq_runtime::process::NotStarted;

use self::draft::Draft;
pub(super) use self::keys::{is_always_on, is_rocketmq_key};
pub(super) use self::values::{Kind, setting_of};
use crate::StartError;

/// Prints the settings to stdout, and what needs attention to stderr.
pub(super) fn run(path: &Path) -> Result<Exit, NotStarted<StartError>> {
    let offset = TimeZone::try_system().ok().map(|zone| zone.to_offset(Timestamp::now()));
    let malformed =
        |problem| ConfigError::Malformed { problem: format!("{}: {problem}", path.display()), place: None };
    let draft = convert(&config_file::read_bytes(path)?, offset).map_err(malformed)?;
    settings::print(&draft.to_toml())?;
    draft.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    draft.tasks.iter().for_each(|task| eprintln!("to do: {task}"));
    Ok(if draft.tasks.is_empty() { Exit::Done } else { Exit::Failed })
}

/// `offset` is that of RocketMQ's time zone, if it is known.
fn convert(bytes: &[u8], offset: Option<Offset>) -> Result<Draft, String> {
    let properties = properties::parse(bytes)?;
    if !properties.iter().any(|property| is_rocketmq_key(&property.key)) {
        return Err(
            "found no RocketMQ setting; expected a broker.conf with lines such as brokerName=broker-a"
                .to_owned(),
        );
    }
    let mut draft = Draft::new(properties);
    members::convert(&mut draft);
    values::convert(&mut draft, offset);
    draft.explain_the_rest();
    Ok(draft)
}
