//! Parses `plain_acl.yml`. Errors give a line but quote no text, because a typing error can move a secret anywhere.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Display;

use mq_protocol::acl::{self, Pattern, USER_NAME_LIMIT};
use mq_protocol::cluster::{Secret, User, UserType};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_saphyr::{Error, Spanned};

use super::rules::{self, DENY, PUB, PUB_SUB, Permission, Permissions, SUB};

/// RocketMQ 4 stores a group's permission under the name of its retry topic.
const RETRY_PREFIX: &str = "%RETRY%";
const KEYS: &str = "globalWhiteRemoteAddresses, accounts and dataVersion, and in an account accessKey, secretKey, \
    whiteRemoteAddress, admin, defaultTopicPerm, defaultGroupPerm, topicPerms and groupPerms";

type Text = Spanned<String>;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    global_white_remote_addresses: Option<Vec<Spanned<Option<String>>>>,
    accounts: Option<Vec<Account>>,
    #[serde(rename = "dataVersion")]
    _data_version: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Account {
    access_key: Text,
    secret_key: Text,
    white_remote_address: Option<Text>,
    admin: Option<bool>,
    default_topic_perm: Option<Text>,
    default_group_perm: Option<Text>,
    topic_perms: Option<Vec<Text>>,
    group_perms: Option<Vec<Text>>,
}

/// The users in a file, and what was not imported as written.
#[derive(Default)]
pub(super) struct Import {
    pub(super) users: Vec<User>,
    pub(super) warnings: Vec<String>,
}

pub(super) fn parse(text: &str) -> Result<Import, String> {
    let file =
        serde_saphyr::from_str::<Option<File>>(text).map_err(|error| describe(&error))?.unwrap_or_default();
    let (mut import, mut names) = (Import::default(), HashSet::new());
    if let Some(first) =
        file.global_white_remote_addresses.iter().flatten().find(|entry| entry.value.is_some())
    {
        import.warn(
            first,
            "globalWhiteRemoteAddresses is not imported; clients at these addresses need credentials",
        );
    }
    for account in file.accounts.iter().flatten() {
        if !names.insert(&account.access_key.value) {
            return Err(at(&account.access_key, "an earlier account has the same accessKey"));
        }
        let user = import.user(account)?;
        import.users.push(user);
    }
    Ok(import)
}

impl Import {
    fn user(&mut self, account: &Account) -> Result<User, String> {
        let Account { access_key, secret_key, .. } = account;
        acl::user_name(&access_key.value).map_err(|_| {
            let rule =
                format!("1 to {USER_NAME_LIMIT} printable ASCII characters, and no space, '/', ',' or ':'");
            at(access_key, format!("accessKey must have {rule}"))
        })?;
        acl::secret(&secret_key.value).map_err(|problem| at(secret_key, problem))?;
        if let Some(address) =
            account.white_remote_address.as_ref().filter(|text| !text.value.trim().is_empty())
        {
            self.warn(
                address,
                "whiteRemoteAddress is not imported; clients there need the secret key and permissions",
            );
        }
        let mut topics = self.defaults(account.default_topic_perm.as_ref())?;
        let mut groups = self.defaults(account.default_group_perm.as_ref())?;
        // As in RocketMQ 4, the last entry for a name counts, and topics come after groups.
        let entries = (account.group_perms.iter().flatten().map(|entry| (entry, true)))
            .chain(account.topic_perms.iter().flatten().map(|entry| (entry, false)));
        let (admin, has_entries) = (account.admin == Some(true), entries.clone().next().is_some());
        for (entry, is_group) in entries {
            let Some((name, permission)) = self.entry(entry)? else { continue };
            match if is_group { Some(name) } else { name.strip_prefix(RETRY_PREFIX) } {
                Some(group) => groups.named.insert(group.to_owned(), permission),
                None => topics.named.insert(name.to_owned(), permission),
            };
        }
        let secret = Some(Secret { value: secret_key.value.clone() });
        let user = User { name: access_key.value.clone(), secret, ..User::default() };
        if admin && !has_entries {
            return Ok(User { r#type: UserType::Super.into(), ..user });
        }
        if admin {
            let text = "this administrator has topicPerms or groupPerms, which would not bind a Super user; \
                it becomes a Normal user who may administer everything except users and rules";
            self.warn(access_key, text);
        }
        Ok(User { rules: rules::rules(topics, &groups, admin), ..user })
    }

    fn defaults(&mut self, text: Option<&Text>) -> Result<Permissions, String> {
        let default = text.map_or(Ok(DENY), |text| self.permission(text, &text.value))?;
        Ok(Permissions { default, named: BTreeMap::new() })
    }

    /// Parses `NAME=PERMISSION`. Returns `None` for an entry that has no effect in RocketMQ 4.
    fn entry<'a>(&mut self, entry: &'a Text) -> Result<Option<(&'a str, Permission)>, String> {
        let invalid =
            || at(entry, "expected NAME=PERMISSION with the name of a topic or group, such as orders=PUB");
        let (name, permission) = entry.value.split_once('=').ok_or_else(invalid)?;
        let (name, permission) = (name.trim(), self.permission(entry, permission)?);
        if name.contains('*') {
            self.warn(entry, "the entry is not imported, because RocketMQ 4 has no wildcards; createAcl has");
            return Ok(None);
        }
        format!("Topic:{}", name.strip_prefix(RETRY_PREFIX).unwrap_or(name))
            .parse::<Pattern>()
            .map_err(|_| invalid())?;
        Ok(Some((name, permission)))
    }

    fn permission(&mut self, source: &Text, text: &str) -> Result<Permission, String> {
        match text.trim() {
            "PUB" => Ok(PUB),
            "SUB" => Ok(SUB),
            "PUB|SUB" | "SUB|PUB" => Ok(PUB_SUB),
            "DENY" | "" => Ok(DENY),
            "ANY" => {
                self.warn(
                    source,
                    "ANY is imported as DENY, which is how RocketMQ 4 treats it; PUB|SUB allows both",
                );
                Ok(DENY)
            }
            // To read `pub` as PUB would grant what RocketMQ 4 denied.
            _ => Err(at(
                source,
                "the permission must be exactly PUB, SUB, PUB|SUB or DENY; RocketMQ 4 treats others as DENY",
            )),
        }
    }

    fn warn<T>(&mut self, source: &Spanned<T>, text: &str) {
        self.warnings.push(at(source, text));
    }
}

fn at<T>(source: &Spanned<T>, text: impl Display) -> String {
    format!("line {}: {text}", source.referenced.line())
}

fn describe(error: &Error) -> String {
    let problem = match error.original_error() {
        Error::SerdeUnknownField { .. } => format!("unknown key; the keys are {KEYS}"),
        Error::SerdeMissingField { field, .. } => format!("the account has no {field}"),
        Error::DuplicateMappingKey { .. } => "a key is repeated".to_owned(),
        Error::NullIntoString { .. } => "a value is missing".to_owned(),
        Error::InvalidScalar { .. } => "expected true or false".to_owned(),
        Error::MultipleDocuments { .. } => "the file has more than one YAML document".to_owned(),
        Error::Budget { .. } => "the file is too large or too deeply nested; split it".to_owned(),
        _ => "invalid YAML or a value of the wrong type; check the indentation, and quote values with special characters"
            .to_owned(),
    };
    error
        .location()
        .map_or_else(|| problem.clone(), |location| format!("line {}: {problem}", location.line()))
}
