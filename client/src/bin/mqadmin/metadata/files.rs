//! Finds and reads the files to import, in any of the known formats.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use mq_protocol::names;
use mq_protocol::plan::is_derived;

use super::{Definitions, Exclusion, Item, Layout, Topic, document, fastjson, rocketmq};
use crate::error::{CliError, CliResult};
use crate::input;

/// The files of an export directory and of a RocketMQ broker's `store/config`.
const KNOWN_FILES: [&str; 4] = ["metadata.json", "topic.json", "topics.json", "subscriptionGroup.json"];
const FILE_BYTES_MAX: usize = 128 << 20;

pub(super) fn read(paths: &[PathBuf]) -> CliResult<Definitions> {
    let mut all = Definitions::default();
    for path in paths.iter().map(|path| expand(path)).collect::<CliResult<Vec<_>>>()?.concat() {
        let text = input::read_text(&path, FILE_BYTES_MAX)?;
        let found = parse(&text).map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
        all.topics.extend(found.topics);
        all.consumer_groups.extend(found.consumer_groups);
        all.warnings.extend(found.warnings.iter().map(|warning| format!("{}: {warning}", path.display())));
    }
    Ok(validated(all))
}

/// Excludes the items with invalid, internal or repeated names.
pub(super) fn validated(all: Definitions) -> Definitions {
    let topics =
        checked(all.topics, |name, topic| match is_derived(name) && !topic.is_some_and(exports_retention) {
            true => {
                Err(Exclusion::Skipped("brokers create retry and dead-letter topics on demand".to_owned()))
            }
            false => Ok(names::topic(name).map_err(|error| error.to_string())?),
        });
    let consumer_groups =
        checked(all.consumer_groups, |name, _| match name.starts_with(names::RETIRED_PREFIX) {
            true => Err(Exclusion::Skipped("the mark of a retired broker group".to_owned())),
            false => Ok(names::group(name).map_err(|error| error.to_string())?),
        });
    Definitions { topics, consumer_groups, warnings: all.warnings }
}

/// Returns whether a topic comes from a RaftMQ export and names a retention.
fn exports_retention(topic: &Topic) -> bool {
    topic.retention_s.is_some() && matches!(topic.layout, Layout::Exact { .. })
}

fn expand(path: &Path) -> CliResult<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let files: Vec<_> = KNOWN_FILES.iter().map(|name| path.join(name)).filter(|file| file.exists()).collect();
    if files.is_empty() {
        return Err(CliError::usage(format!(
            "{} contains none of {}",
            path.display(),
            KNOWN_FILES.join(", ")
        )));
    }
    Ok(files)
}

fn parse(text: &str) -> Result<Definitions, String> {
    if text.trim().is_empty() {
        return Err("the file is empty".to_owned());
    }
    let root = fastjson::parse(text)?;
    if root.get("format").is_some() { document::read(root) } else { rocketmq::read(&root) }
}

/// Sorts the items, merges those of one name, and checks the names.
fn checked<T: PartialEq>(
    items: Vec<Item<T>>,
    check_name: fn(&str, Option<&T>) -> Result<(), Exclusion>,
) -> Vec<Item<T>> {
    let mut by_name = BTreeMap::new();
    for mut item in items {
        let (namespace, name) = &item.name;
        let checked = check_name(name, item.definition.as_ref().ok())
            .and_then(|()| Ok(names::namespace(namespace).map_err(|e| e.to_string())?));
        if let Err(exclusion) = checked
            && !matches!(item.definition, Err(Exclusion::Skipped(_)))
        {
            item.definition = Err(exclusion);
        }
        match by_name.entry(item.name.clone()) {
            Entry::Vacant(entry) => drop(entry.insert(item)),
            Entry::Occupied(entry) if entry.get().definition == item.definition => {}
            Entry::Occupied(mut entry) => {
                entry.get_mut().definition =
                    Err("it is defined twice, with different settings".to_owned().into());
            }
        }
    }
    by_name.into_values().collect()
}
