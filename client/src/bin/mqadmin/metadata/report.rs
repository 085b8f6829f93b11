//! The result of an import, item by item.

use mq_protocol::plan::{Name, Plan, display};
use serde_json::{Map, json};

use crate::error::CliResult;
use crate::options::GlobalOptions;
use crate::{output, printable};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Created,
    Updated,
    Unchanged,
    Skipped,
    Failed,
}

impl Outcome {
    const ALL: [Self; 5] = [Self::Created, Self::Updated, Self::Unchanged, Self::Skipped, Self::Failed];

    fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Updated => "updated",
            Self::Unchanged => "unchanged",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
        }
    }

    pub(crate) fn describe(self, applied: bool) -> &'static str {
        match self {
            Self::Created if !applied => "to create",
            Self::Updated if !applied => "to update",
            _ => self.name(),
        }
    }
}

/// A warning about a setting that is not imported as it is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Note {
    /// RaftMQ lacks it.
    Unsupported(String),
    /// It becomes a retention, which deletes messages.
    Retention(String),
    /// It gets another value or applies elsewhere.
    Adjusted(String),
}

impl Note {
    pub(crate) fn text(&self) -> &str {
        let (Self::Unsupported(text) | Self::Retention(text) | Self::Adjusted(text)) = self;
        text
    }
}

/// What happens to one topic or consumer group.
pub(crate) struct Entry {
    pub kind: &'static str,
    pub name: Name,
    pub outcome: Outcome,
    /// What is created or changed, or why nothing is.
    pub details: Vec<String>,
    pub notes: Vec<Note>,
    pub plan: Plan,
}

impl Entry {
    pub(super) fn fail(&mut self, reason: String) {
        (self.outcome, self.details) = (Outcome::Failed, vec![reason]);
    }
}

pub(super) fn print(
    options: &GlobalOptions,
    entries: &[Entry],
    warnings: &[String],
    applied: bool,
) -> CliResult {
    let count = |outcome| entries.iter().filter(|entry| entry.outcome == outcome).count();
    if options.json {
        let item = |Entry { kind, name: (namespace, name), outcome, details, notes, .. }: &Entry| {
            json!({
                "kind": kind, "namespace": namespace, "name": name, "result": outcome.name(), "details": details,
                "warnings": Vec::from_iter(notes.iter().map(Note::text)),
            })
        };
        let counts: Map<_, _> = Outcome::ALL
            .into_iter()
            .map(|outcome| (outcome.name().to_owned(), count(outcome).into()))
            .collect();
        let items: Vec<_> = entries.iter().map(item).collect();
        return output::json(
            &json!({ "applied": applied, "items": items, "counts": counts, "warnings": warnings }),
        );
    }
    for Entry { kind, name, outcome, details, notes, .. } in entries {
        let details = if details.is_empty() { String::new() } else { format!(" ({})", details.join("; ")) };
        output::line(printable::text(format!(
            "{kind} {}: {}{details}",
            display(name),
            outcome.describe(applied)
        )))?;
        notes
            .iter()
            .map(Note::text)
            .try_for_each(|note| output::line(printable::text(format!("  warning: {note}"))))?;
    }
    warnings.iter().for_each(output::warning);
    let counts = Outcome::ALL.map(|outcome| format!("{} {}", count(outcome), outcome.describe(applied)));
    let noted = entries.iter().filter(|entry| !entry.notes.is_empty()).count();
    let suffix = if applied { "" } else { "; nothing was changed" };
    output::line(format!("{}; {noted} with warnings{suffix}", counts.join(", ")))
}
