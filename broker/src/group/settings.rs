//! The settings in effect: this node's own, overridden by those that a broker group stores.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};

use super::{BrokerGroup, Groups};
use crate::config::{BrokerConfig, MEMBER_WAIT, RetentionSection};
use crate::model::{Error, ErrorCode};
use crate::state::{READ, WRITE};

/// Remoting producers refresh their routes every 30 s.
const ROUTE_GRACE: Duration = Duration::from_secs(60);

/// TOML values by dotted key.
type Stored = BTreeMap<String, String>;

/// Caches the result of applying stored settings, because requests need it and changes are rare.
pub(crate) struct SettingsCache {
    configured: Arc<BrokerConfig>,
    last: RwLock<(Stored, Arc<BrokerConfig>)>,
    /// When the write permission was last removed, or else when the node started.
    closed_at: Mutex<Instant>,
}

impl SettingsCache {
    pub(crate) fn new(config: &BrokerConfig) -> Self {
        let configured = Arc::new(config.clone());
        let last = RwLock::new((Stored::new(), Arc::clone(&configured)));
        Self { last, configured, closed_at: Mutex::new(Instant::now()) }
    }

    fn get(&self, stored: &Stored) -> Arc<BrokerConfig> {
        {
            let last = self.last.read();
            if last.0 == *stored {
                return Arc::clone(&last.1);
            }
        }
        let mut config = self.configured.with_stored(stored);
        // The leader checked a change against its own file, and this node's may differ.
        config.limits.invisible_ms_min = config.limits.invisible_ms_min.min(config.limits.invisible_ms_max);
        let config = Arc::new(config);
        let mut last = self.last.write();
        if last.1.permission & !config.permission & WRITE != 0 {
            *self.closed_at.lock() = Instant::now();
        }
        *last = (stored.clone(), Arc::clone(&config));
        config
    }

    fn closed_recently(&self) -> bool {
        self.closed_at.lock().elapsed() < ROUTE_GRACE
    }

    /// Returns the settings for a request that has no broker group yet. Each key comes from the first group that stores it.
    pub(crate) fn of_node(&self, groups: &Groups) -> Arc<BrokerConfig> {
        let mut merged = Stored::new();
        for group in groups.serving() {
            group.with_stored_settings(|stored| {
                for (key, value) in stored {
                    merged.entry(key.clone()).or_insert_with(|| value.clone());
                }
            });
        }
        self.get(&merged)
    }
}

impl BrokerGroup {
    fn with_stored_settings<T>(&self, read: impl FnOnce(&Stored) -> T) -> T {
        match self.open() {
            Ok(open) => read(open.view.shared().retained.read().settings.values()),
            Err(_) => read(&Stored::new()),
        }
    }

    /// Returns the settings that were changed at run time, as far as this member has applied them.
    pub(crate) fn stored_settings(&self) -> Stored {
        self.with_stored_settings(Stored::clone)
    }

    /// Returns the settings in effect for this member.
    pub(crate) fn settings(&self) -> Arc<BrokerConfig> {
        self.with_stored_settings(|stored| self.settings.get(stored))
    }

    /// Returns this node's settings without the stored ones.
    pub(crate) fn configured_settings(&self) -> &BrokerConfig {
        &self.settings.configured
    }

    /// Returns whether an operator has chosen `retention.wait_for_member_s`.
    pub(crate) fn sets_member_wait(&self) -> bool {
        let config = self.configured_settings();
        config.sets_member_wait
            || config.retention.wait_for_member_s != RetentionSection::default().wait_for_member_s
            || self.with_stored_settings(|stored| stored.contains_key(MEMBER_WAIT))
    }

    /// Returns the mask for the permission of each topic.
    pub(crate) fn permission(&self) -> u32 {
        self.settings().permission
    }

    /// Fails unless the broker group's permission allows consumption.
    pub(crate) fn require_readable(&self) -> Result<(), Error> {
        self.require_permission(READ, "readable")
    }

    /// Fails unless the broker group's permission allows sends.
    pub(crate) fn require_writable(&self) -> Result<(), Error> {
        self.require_permission(WRITE, "writable")
    }

    /// Like [`Self::require_writable`], but lets a remoting producer follow a route from before the change. One that goes
    /// on sending ignores the permission, as with an order configuration.
    pub(crate) fn require_recently_writable(&self) -> Result<(), Error> {
        self.require_writable()
            .or_else(|error| if self.settings.closed_recently() { Ok(()) } else { Err(error) })
    }

    fn require_permission(&self, bit: u32, access: &str) -> Result<(), Error> {
        match self.permission() {
            permission if permission & bit != 0 => Ok(()),
            permission => Err(Error::new(
                ErrorCode::Forbidden,
                format!("broker group {:?} is not {access}: its permission is {permission}", self.name),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_grace_restarts_only_when_the_write_permission_is_removed() {
        let cache = SettingsCache::new(&BrokerConfig::default());
        let restarts = |permission: &str| {
            *cache.closed_at.lock() -= ROUTE_GRACE;
            cache.get(&Stored::from([("permission".to_owned(), permission.to_owned())]));
            cache.closed_recently()
        };
        assert_eq!(["2", "4", "4", "0", "6", "0"].map(restarts), [false, true, false, false, false, true]);
    }
}
