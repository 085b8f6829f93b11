//! Prints settings as TOML, with the origin of each value.

use serde::Serialize;
use toml::{Table, Value};

use super::{ConfigError, Key, Loaded};

impl<T: Serialize> Loaded<T> {
    /// Returns every setting as TOML that loads to the same settings. A comment gives the origin of each value.
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        let failed = |error: toml::ser::Error| ConfigError::Malformed {
            problem: format!("failed to print the settings: {error}"),
            place: None,
        };
        let root = Value::try_from(&self.settings).map_err(failed)?;
        // In TOML, the keys of the root table must precede all other tables.
        let mut keys: Vec<&Key> = self.keys.iter().collect();
        keys.sort_by_key(|key| key.path.len() > 1);
        let (mut text, mut lists, mut current_table) = (String::new(), String::new(), &[][..]);
        for key in keys {
            let Some((name, table)) = key.path.split_last() else { continue };
            let origin = self.document.origin(&key.dotted()).unwrap_or_else(|| "default".to_owned());
            let origin = origin.replace(char::is_control, "?");
            let value = key.path.iter().try_fold(&root, |value, part| value.get(part));
            if let Some(list) = value.filter(|value| value.get(0).is_some_and(Value::is_table)) {
                let nest = |inner, part: &String| Value::Table(Table::from_iter([(part.clone(), inner)]));
                let tables =
                    toml::to_string(&key.path.iter().rev().fold(list.clone(), nest)).map_err(failed)?;
                lists += &format!("\n# {origin}\n{tables}");
                continue;
            }
            if table != current_table {
                text += &format!("\n[{}]\n", table.join("."));
                current_table = table;
            }
            text += &match value {
                Some(value) => format!("{:<47} # {origin}\n", format!("{name} = {value}")),
                None => format!("# {name} is not set\n"),
            };
        }
        Ok(text + &lists)
    }
}
