//! Checks a request before it is proposed, so that apply does not depend on the rules for names.

use mq_protocol::acl::{self, InvalidAcl, Pattern};
use mq_protocol::cluster::acl_change::Change;
use mq_protocol::cluster::{AclPolicy, ChangeAclRequest, Secret, UserType};

const REQUEST_ID_LIMIT: usize = 64;

/// Checks a request and puts its rules in canonical form.
pub(crate) fn validate(request: &mut ChangeAclRequest) -> Result<(), InvalidAcl> {
    let bytes = request.request_id.len();
    if bytes > REQUEST_ID_LIMIT {
        return Err(InvalidAcl(format!("the request id has {bytes} bytes; the limit is {REQUEST_ID_LIMIT}")));
    }
    if request.changes.is_empty() {
        return Err(InvalidAcl("the request has no changes".into()));
    }
    request.changes.iter_mut().try_for_each(|change| {
        acl::user_name(&change.user)?;
        canonicalize(change.change.as_mut())
            .map_err(|error| InvalidAcl(format!("user {}: {error}", change.user)))
    })
}

fn canonicalize(change: Option<&mut Change>) -> Result<(), InvalidAcl> {
    match change.ok_or_else(|| InvalidAcl("the change is missing or unknown".into()))? {
        Change::CreateUser(create) => {
            acl::secret(create.secret.as_ref().map_or("", |secret| &secret.value))?;
            known::<UserType>("user type", create.r#type)
        }
        Change::UpdateUser(update) => {
            update.secret.iter().try_for_each(|Secret { value }| acl::secret(value))?;
            known::<UserType>("user type", update.r#type.unwrap_or_default())
        }
        Change::DeleteUser(_) => Ok(()),
        Change::PutRules(put) => {
            put.rules = put.rules.iter().map(acl::rule).collect::<Result<_, _>>()?;
            Ok(())
        }
        Change::DeleteRules(delete) => {
            if !delete.resource.is_empty() {
                delete.resource = delete.resource.parse::<Pattern>()?.to_string();
            }
            known::<AclPolicy>("policy type", delete.policy)
        }
    }
}

fn known<T: TryFrom<i32>>(what: &str, value: i32) -> Result<(), InvalidAcl> {
    T::try_from(value).map(drop).map_err(|_| InvalidAcl(format!("{what} {value} is unknown")))
}
