//! The settings that were changed at run time. Apply stores them as text and never acts on them; the leader's
//! retention policy does.

use std::collections::BTreeMap;

use mq_protocol::cluster::{ItemResult, Setting, SettingsCommand};
use mq_store::{State, WriteBatch};

use super::keys::META;
use super::types::{MachineError, load_prefix};

/// Precedes a setting's key in the family `meta`.
pub(super) const SETTING_PREFIX: &[u8] = b"setting/";

/// TOML values by dotted key.
#[derive(Debug, Default)]
pub(crate) struct StoredSettings(BTreeMap<String, String>);

impl StoredSettings {
    pub(crate) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut values = BTreeMap::new();
        load_prefix(state, META, SETTING_PREFIX, |key, value| {
            values.insert(str::from_utf8(key).ok()?.to_owned(), str::from_utf8(value).ok()?.to_owned());
            Some(())
        })?;
        Ok(Self(values))
    }

    pub(super) fn apply(&mut self, command: SettingsCommand, batch: &mut WriteBatch) -> ItemResult {
        for Setting { key, value } in command.settings {
            let row = [SETTING_PREFIX, key.as_bytes()].concat();
            if let Some(value) = value {
                batch.put(META, &row, value.as_bytes());
                self.0.insert(key, value);
            } else if self.0.remove(&key).is_some() {
                batch.delete(META, &row);
            }
        }
        ItemResult::default()
    }

    pub(crate) fn values(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}
