//! Translates the parts of RocketMQ's command lines that the parser cannot express: command names in any case, options
//! that collide with global ones, and commands and options that RaftMQ lacks.

use std::ffi::OsString;
use std::iter::Peekable;

use clap::{Arg, Command};

use super::differences::{FLAGS, Flag, Treatment, replacement};
use crate::error::{CliError, CliResult};
use crate::output;

/// Returns the arguments to give to the parser of `cli`.
pub(crate) fn translate(
    cli: &Command,
    arguments: impl IntoIterator<Item = OsString>,
) -> CliResult<Vec<OsString>> {
    let mut rest = arguments.into_iter().peekable();
    let mut translated = Vec::from_iter(rest.next());
    let mut command: Option<(&Command, &str)> = None;
    while let Some(argument) = rest.next() {
        let text = argument.to_string_lossy().into_owned();
        if text == "--" {
            translated.push(argument);
            break;
        }
        let Some((option, value)) = split_option(&text) else {
            if command.is_some() {
                translated.push(argument);
                continue;
            }
            command = find(cli, &text)?;
            translated.push(command.map_or(argument, |(_, name)| name.into()));
            if command.is_none() {
                break;
            }
            continue;
        };
        let name = command.map_or("", |(_, name)| name);
        let flag = FLAGS.iter().find(|flag| flag.commands.contains(&name) && flag.names.contains(&option));
        if let Some(replaced) =
            flag.map(|flag| apply(flag, name, option, value, &mut rest)).transpose()?.flatten()
        {
            translated.extend(replaced);
            continue;
        }
        translated.push(argument);
        // A value must not be mistaken for a command or an option.
        let mut known =
            command.iter().map(|(command, _)| *command).chain([cli]).flat_map(Command::get_arguments);
        if value.is_none() && known.any(|known| known.get_action().takes_values() && is_named(known, option))
        {
            translated.extend(rest.next());
        }
    }
    translated.extend(rest);
    Ok(translated)
}

/// Splits `--name=value`, `-nvalue` or `-n=value`. Returns `None` for anything but an option.
fn split_option(text: &str) -> Option<(&str, Option<&str>)> {
    if text.starts_with("--") {
        return Some(text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value))));
    }
    let (name, value) = text.split_at_checked(2).filter(|_| text.starts_with('-'))?;
    Some((name, (!value.is_empty()).then(|| value.strip_prefix('=').unwrap_or(value))))
}

/// Returns a command with its name or alias as it is declared.
fn find<'a>(cli: &'a Command, typed: &str) -> CliResult<Option<(&'a Command, &'a str)>> {
    let found = cli.get_subcommands().find_map(|command| {
        let mut names = command.get_all_aliases().chain([command.get_name()]);
        Some((command, names.find(|name| name.eq_ignore_ascii_case(typed))?))
    });
    match (found, replacement(typed)) {
        (None, Some(advice)) => {
            Err(CliError::usage(format!("RocketMQ's {typed} is not available; {advice}")))
        }
        _ => Ok(found),
    }
}

fn is_named(argument: &Arg, option: &str) -> bool {
    let longs = argument.get_all_aliases().into_iter().flatten().chain(argument.get_long());
    let mut names =
        longs.map(|long| format!("--{long}")).chain(argument.get_short().map(|c| format!("-{c}")));
    names.any(|name| name == option)
}

/// Returns what replaces an option and its value, or `None` if the option stays as it is.
fn apply(
    flag: &Flag,
    command: &str,
    option: &str,
    attached: Option<&str>,
    rest: &mut Peekable<impl Iterator<Item = OsString>>,
) -> CliResult<Option<Vec<OsString>>> {
    let next =
        rest.peek().map(|next| next.to_string_lossy().into_owned()).filter(|next| !next.starts_with('-'));
    let value = attached.map(str::to_owned).or(next);
    let renamed = |long: &str| {
        Some(vec![attached.map_or_else(|| long.into(), |value| format!("{long}={value}").into())])
    };
    let rejected =
        |shown: &str, reason| CliError::usage(format!("{command} {shown} is not supported: {reason}"));
    match (&flag.treatment, value) {
        (Treatment::Rename(long), _) | (Treatment::RenameWithoutValue(long), None) => Ok(renamed(long)),
        (Treatment::RenameWithoutPort(long), Some(value)) if !value.contains(':') => Ok(renamed(long)),
        (Treatment::Implied, None) => Ok(Some(Vec::new())),
        (Treatment::Unsupported(reason), _) => Err(rejected(option, reason)),
        (Treatment::Only(..) | Treatment::Unused(_), None) => {
            Err(CliError::usage(format!("{option} requires a value")))
        }
        (Treatment::Only(values, reason), Some(value))
            if !values.iter().any(|known| known.eq_ignore_ascii_case(value.trim())) =>
        {
            Err(rejected(&format!("{option} {value}"), reason))
        }
        (treatment @ (Treatment::Only(..) | Treatment::Unused(_)), Some(_)) => {
            if let Treatment::Unused(reason) = treatment {
                output::warning(format!("{option} has no effect: {reason}"));
            }
            rest.next_if(|_| attached.is_none());
            Ok(Some(Vec::new()))
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn translated(cli: &Command, line: &str) -> CliResult<String> {
        let arguments =
            translate(cli, ["mqadmin"].into_iter().chain(line.split_whitespace()).map(Into::into))?;
        Ok(arguments[1..].join(" ".as_ref()).to_string_lossy().into_owned())
    }

    /// Returns the id of the argument that receives an option, or `None` if the translation consumes it.
    fn receiver(cli: &Command, command: &Command, line: &str) -> Option<String> {
        let translated = translated(cli, line).expect(line);
        let words: Vec<_> = translated.split(' ').collect();
        let argument =
            command.get_arguments().find(|argument| is_named(argument, words.get(1).unwrap_or(&"")));
        assert_eq!(argument.is_some(), words.len() > 1, "{line}: unknown option");
        assert_eq!(argument?.get_action().takes_values(), words.len() == 3, "{line}: wrong number of values");
        Some(argument?.get_id().to_string())
    }

    #[test]
    fn every_option_of_rocketmq_is_accepted_or_explained() {
        let (cli, mut built) = (crate::Cli::command(), crate::Cli::command());
        built.build();
        let is_explained = |line: String, text: &str| {
            assert!(translated(&cli, &line).expect_err(&line).to_string().contains(text), "{line}");
        };
        for row in include_str!("options.txt").lines().filter(|row| !row.starts_with('#')) {
            let (name, options) = row.split_once(' ').expect(row);
            if options == "-" {
                is_explained(name.to_owned(), "is not available; ");
                continue;
            }
            for option in options.split(' ').chain(["n/namesrvAddr="]) {
                let (names, value) = option.split_once('=').map_or((option, None), |(a, b)| (a, Some(b)));
                let (short, long) = names.trim_start_matches('!').split_once('/').expect(option);
                let forms = [format!("--{long}"), format!("-{short}")].into_iter().filter(|form| form != "-");
                let mut receivers = Vec::new();
                for form in forms {
                    if option.starts_with('!') || value.is_some_and(|only| !only.is_empty()) {
                        is_explained(format!("{name} {form} other"), "is not supported: ");
                    }
                    if !option.starts_with('!') {
                        let value = value.map_or("", |only| if only.is_empty() { "x" } else { only });
                        let command = built.find_subcommand(name).expect(name);
                        receivers.push(receiver(&cli, command, &format!("{name} {form} {value}")));
                    }
                }
                assert_eq!(receivers.first(), receivers.last(), "{name} {option}");
            }
        }
    }

    #[test]
    fn only_options_after_the_command_are_translated() {
        let cli = crate::Cli::command();
        for (typed, expected) in [
            ("-c prod SENDMESSAGE -c a -p -c", "-c prod sendMessage --tags a -p -c"),
            ("sendMessage -ca --broker=b --broker h:1", "sendMessage --tags=a --brokerName=b --broker h:1"),
            ("topicList -c -n h:1", "topicList --clusterModel -n h:1"),
            ("topicList -c prod", "topicList -c prod"),
            ("-c statsAll updateTopic -u=false -t -u", "-c statsAll updateTopic -t -u"),
            ("topic create -t statsAll", "topic create -t statsAll"),
            ("nosuch statsAll", "nosuch statsAll"),
        ] {
            assert_eq!(translated(&cli, typed).as_deref(), Ok(expected));
        }
    }
}
