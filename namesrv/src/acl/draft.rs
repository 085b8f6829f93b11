//! One user while a request changes it.

use std::collections::BTreeMap;

use mq_protocol::cluster::acl_change::{Change, CreateUser};
use mq_protocol::cluster::name_acl_result::Outcome;
use mq_protocol::cluster::{AclChange, AclRule, Secret, User};
use mq_protocol::signature::SigningKey;

/// A user that may not exist, with its rules by policy and resource.
#[derive(Default)]
pub(super) struct Draft {
    user: Option<User>,
    rules: BTreeMap<(i32, String), AclRule>,
}

fn keyed(rule: AclRule) -> ((i32, String), AclRule) {
    ((rule.policy, rule.resource.clone()), rule)
}

impl Draft {
    pub(super) fn new(user: Option<&User>) -> Self {
        let mut user = user.cloned();
        let rules = user.iter_mut().flat_map(|user| user.rules.drain(..)).map(keyed).collect();
        Self { user, rules }
    }

    pub(super) fn change(&mut self, AclChange { user: name, change }: &AclChange) -> Result<(), Outcome> {
        let Some(change) = change else { return Ok(()) };
        match (change, &mut self.user) {
            (Change::CreateUser(create), Some(user)) if !create.replace => {
                if !is_repeated(create, user) {
                    return Err(Outcome::UserExists);
                }
            }
            (Change::CreateUser(CreateUser { secret, r#type, replace: _ }), _) => {
                let user =
                    User { name: name.clone(), secret: secret.clone(), r#type: *r#type, ..User::default() };
                *self = Self::new(Some(&user));
            }
            (Change::DeleteUser(_), _) => *self = Self::default(),
            (_, None) => return Err(Outcome::NoSuchUser),
            (Change::UpdateUser(update), Some(user)) => {
                user.secret = update.secret.clone().or(user.secret.take());
                user.r#type = update.r#type.unwrap_or(user.r#type);
                user.disabled = update.disabled.unwrap_or(user.disabled);
            }
            (Change::PutRules(put), Some(_)) => self.rules.extend(put.rules.iter().cloned().map(keyed)),
            (Change::DeleteRules(delete), Some(_)) if delete.resource.is_empty() => self.rules.clear(),
            (Change::DeleteRules(delete), Some(_)) => {
                self.rules.remove(&(delete.policy, delete.resource.clone()));
            }
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Option<User> {
        self.user.map(|user| User { rules: self.rules.into_values().collect(), ..user })
    }
}

fn is_repeated(create: &CreateUser, user: &User) -> bool {
    let key = |secret: Option<&Secret>| SigningKey::new(secret.map_or("", |secret| &secret.value));
    key(create.secret.as_ref()).is_same(&key(user.secret.as_ref())) && create.r#type == user.r#type
}
