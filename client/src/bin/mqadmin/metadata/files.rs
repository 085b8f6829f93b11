//! Finds and reads the files to import, in any of the known formats.

use std::path::{Path, PathBuf};

use mq_protocol::names;
use serde_json::Value;

use super::{Definitions, Exclusion, Item, document, fastjson, merge, rocketmq};
use crate::error::{CliError, CliResult};
use crate::{input, topics};

/// The files of an export directory and of a RocketMQ broker's `store/config`.
const KNOWN_FILES: [&str; 4] = ["metadata.json", "topic.json", "topics.json", "subscriptionGroup.json"];
const FILE_BYTES_MAX: usize = 128 << 20;
/// A longer file has more than empty tables.
const EMPTY_BYTES_MAX: usize = 1 << 10;

/// The directories in which a broker can keep its topics and consumer groups instead of in JSON files.
const DATABASES: [&str; 4] = ["topics", "subscriptionGroups", "metadata", "rdb"];
const IN_DATABASE: &str =
    "the broker keeps its settings in RocksDB, so use the output of RocketMQ's `mqadmin exportMetadata`";
/// What else a broker keeps in `store/config`, and what to do about it.
const LEFT_OUT: [(&[&str], &str); 8] = [
    (&DATABASES, IN_DATABASE),
    (
        &["consumerOffset.json", "consumerOffsets", "consumerOrderInfo.json", "delayOffset.json"],
        "offsets apply only to RocketMQ's messages; `mqadmin migrate` moves running applications",
    ),
    (&["messageRequestMode.json"], "choose POP mode again with RocketMQ's `mqadmin setConsumeMode`"),
    (&["topicQueueMapping.json"], "static topics become ordinary topics"),
    (&["consumerFilter.json"], "consumers send their filters when they connect"),
    (&["lmqConsumerOffset.json"], "light message queues are not supported"),
    (&["users", "acls"], "create the users and rules with `mqadmin createUser` and `createAcl`"),
    (
        &["broker.properties"],
        "it has the settings that were changed at run time; use `mqbroker config convert`",
    ),
];

pub(super) fn read(paths: &[PathBuf]) -> CliResult<Definitions> {
    let (mut all, mut has_metadata) = (Definitions::default(), false);
    for path in paths.iter().map(|path| expand(path)).collect::<CliResult<Vec<_>>>()?.concat() {
        let found = match (read_file(&path), advice(&path)) {
            (Ok(found), _) => validated(found),
            (Err(error), None) => return Err(error),
            (Err(_), Some(advice)) => {
                let warning = format!("{} is not imported: {advice}", path.display());
                all.warnings.extend((!is_empty(&path)).then_some(warning));
                continue;
            }
        };
        has_metadata = true;
        all.topics.extend(found.topics);
        all.consumer_groups.extend(found.consumer_groups);
        all.warnings.extend(found.warnings.iter().map(|warning| format!("{}: {warning}", path.display())));
    }
    if !has_metadata {
        let reasons = all.warnings.iter().fold(String::new(), |text, warning| text + "; " + warning);
        return Err(CliError::usage(format!("no file defines topics or consumer groups{reasons}")));
    }
    Ok(Definitions {
        topics: merge::by_name(all.topics, merge::topics),
        consumer_groups: merge::by_name(all.consumer_groups, merge::consumer_groups),
        warnings: all.warnings,
    })
}

/// Excludes the items of one file that have invalid, internal or repeated names.
pub(super) fn validated(all: Definitions) -> Definitions {
    let topics = checked(all.topics, |name, topic| {
        Ok(topics::check_name(name, topic.and_then(|topic| topic.message_type))?)
    });
    let consumer_groups =
        checked(all.consumer_groups, |name, _| match name.starts_with(names::RETIRED_PREFIX) {
            true => Err(Exclusion::Skipped("the mark of a retired broker group".to_owned())),
            false => Ok(names::group(name).map_err(|error| error.to_string())?),
        });
    Definitions { topics, consumer_groups, warnings: all.warnings }
}

/// Returns the path itself, or what a directory has to import or to warn of.
fn expand(path: &Path) -> CliResult<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files: Vec<_> = KNOWN_FILES.iter().filter_map(|name| current_file(path, name)).collect();
    if files.is_empty() && !DATABASES.iter().any(|name| path.join(name).is_dir()) {
        let text = format!("{} contains none of {}", path.display(), KNOWN_FILES.join(", "));
        return if path.join("config").is_dir() {
            expand(&path.join("config"))
        } else {
            Err(CliError::usage(text))
        };
    }
    let others = LEFT_OUT.iter().flat_map(|(names, _)| *names).map(|name| path.join(name));
    files.extend(others.filter(|other| other.exists() && advice(other).is_some()));
    Ok(files)
}

/// As in RocketMQ, the backup replaces a file that is missing or empty, which a broker that is writing it can leave.
fn current_file(directory: &Path, name: &str) -> Option<PathBuf> {
    let (file, backup) = (directory.join(name), directory.join(format!("{name}.bak")));
    let has_text = |path: &Path| path.metadata().is_ok_and(|metadata| metadata.len() > 0);
    if !has_text(&file) && has_text(&backup) { Some(backup) } else { file.exists().then_some(file) }
}

fn advice(path: &Path) -> Option<&'static str> {
    let name = path.file_name()?.to_str().filter(|name| name.contains('.') || path.is_dir())?;
    LEFT_OUT.iter().find(|(names, _)| names.contains(&name)).map(|(_, advice)| *advice)
}

/// Returns whether a file has only empty tables.
fn is_empty(path: &Path) -> bool {
    let root = input::read_text(path, EMPTY_BYTES_MAX).ok().and_then(|text| fastjson::parse(&text).ok());
    let is_unused = |(key, value): (&String, &Value)| {
        key == "dataVersion" || value.as_object().is_some_and(serde_json::Map::is_empty)
    };
    root.as_ref().and_then(Value::as_object).is_some_and(|tables| tables.iter().all(is_unused))
}

fn read_file(path: &Path) -> CliResult<Definitions> {
    let text = input::read_text(path, FILE_BYTES_MAX)?;
    parse(&text).map_err(|error| CliError::usage(format!("{}: {error}", path.display())))
}

fn parse(text: &str) -> Result<Definitions, String> {
    if text.trim().is_empty() {
        return Err("the file is empty".to_owned());
    }
    let root = fastjson::parse(text)?;
    if root.get("format").is_some() { document::read(root) } else { rocketmq::read(&root) }
}

/// Checks the names, and that the items of one name agree.
fn checked<T: PartialEq>(
    mut items: Vec<Item<T>>,
    check_name: fn(&str, Option<&T>) -> Result<(), Exclusion>,
) -> Vec<Item<T>> {
    for Item { name: (namespace, name), definition, .. } in &mut items {
        let checked = check_name(name, definition.as_ref().ok())
            .and_then(|()| Ok(names::namespace(namespace).map_err(|e| e.to_string())?));
        if let Err(exclusion) = checked
            && !matches!(definition, Err(Exclusion::Skipped(_)))
        {
            *definition = Err(exclusion);
        }
    }
    merge::by_name(items, |_, _, _| None)
}
