//! Users and their access rules, which the name servers store. Only `Super` users and nodes may read or change them.

use mq_protocol::acl::{self, InvalidAcl};
use mq_protocol::cluster::acl_admin_client::AclAdminClient;
use mq_protocol::cluster::acl_change::{Change, CreateUser, DeleteRules, DeleteUser, PutRules, UpdateUser};
use mq_protocol::cluster::{
    AclChange, AclPolicy, AclRule, ChangeAclRequest, ListUsersRequest, Secret, User, UserType,
};

use super::request::{missing_field, retry_if_unavailable};
use super::{Admin, AdminError, WRITE_TIMEOUT};
use crate::core::method;

impl From<InvalidAcl> for AdminError {
    fn from(invalid: InvalidAcl) -> Self {
        Self::Invalid(invalid.0)
    }
}

impl Admin {
    /// Applies all changes or none. Brokers learn of them within seconds.
    ///
    /// Like the methods for single changes, returns whether anything changed. After
    /// [`AdminError::Unavailable`] the changes may have been applied, and it is safe to retry.
    pub async fn change_acl(&self, changes: Vec<AclChange>) -> Result<bool, AdminError> {
        changes.iter().try_for_each(validate)?;
        // With the id, a delayed attempt cannot undo a later change.
        let request = ChangeAclRequest { changes, request_id: mq_runtime::random::uuid().into() };
        let change = method!(AclAdminClient::change_acl);
        let response = self.retry_name_servers(WRITE_TIMEOUT, request, change, retry_if_unavailable).await?;
        Ok(response.result.is_some_and(|result| result.changed))
    }

    /// Creates a user without rules. Fails if the name is taken by a user with another secret or type.
    pub async fn create_user(
        &self,
        name: &str,
        secret: &str,
        user_type: UserType,
    ) -> Result<bool, AdminError> {
        let secret = Some(Secret { value: secret.to_owned() });
        let create = CreateUser { secret, r#type: user_type.into(), replace: false };
        self.change_user(name, Change::CreateUser(create)).await
    }

    /// Changes the fields that are present in `update`.
    pub async fn update_user(&self, name: &str, update: UpdateUser) -> Result<bool, AdminError> {
        self.change_user(name, Change::UpdateUser(update)).await
    }

    /// Deletes a user and its rules. Succeeds if the user does not exist.
    pub async fn delete_user(&self, name: &str) -> Result<bool, AdminError> {
        self.change_user(name, Change::DeleteUser(DeleteUser {})).await
    }

    /// Adds rules to a user. Each replaces the rule with the same policy type and resource.
    pub async fn put_rules(&self, name: &str, rules: Vec<AclRule>) -> Result<bool, AdminError> {
        self.change_user(name, Change::PutRules(PutRules { rules })).await
    }

    /// Deletes a user's rule for `resource`, or all its rules of both policy types if `resource` is empty.
    pub async fn delete_rules(
        &self,
        name: &str,
        policy: AclPolicy,
        resource: &str,
    ) -> Result<bool, AdminError> {
        let delete = DeleteRules { policy: policy.into(), resource: resource.to_owned() };
        self.change_user(name, Change::DeleteRules(delete)).await
    }

    /// Lists the users with their rules and without their secrets, ordered by name.
    pub async fn users(&self) -> Result<Vec<User>, AdminError> {
        self.list_users(String::new()).await
    }

    /// Returns a user with its rules and without its secret, or [`AdminError::NotFound`].
    pub async fn user(&self, name: &str) -> Result<User, AdminError> {
        acl::user_name(name)?;
        self.list_users(name.to_owned()).await?.pop().ok_or_else(|| missing_field("user"))
    }

    async fn change_user(&self, name: &str, change: Change) -> Result<bool, AdminError> {
        self.change_acl(vec![AclChange { user: name.to_owned(), change: Some(change) }]).await
    }

    async fn list_users(&self, name: String) -> Result<Vec<User>, AdminError> {
        let (request, list) = (ListUsersRequest { name }, method!(AclAdminClient::list_users));
        let response = self.retry_name_servers(WRITE_TIMEOUT, request, list, retry_if_unavailable).await?;
        Ok(response.table.ok_or_else(|| missing_field("table"))?.users)
    }
}

fn validate(change: &AclChange) -> Result<(), InvalidAcl> {
    acl::user_name(&change.user)?;
    match &change.change {
        Some(
            Change::CreateUser(CreateUser { secret, .. }) | Change::UpdateUser(UpdateUser { secret, .. }),
        ) => secret.iter().try_for_each(|secret| acl::secret(&secret.value)),
        Some(Change::PutRules(put)) => put.rules.iter().try_for_each(|rule| acl::rule(rule).map(drop)),
        _ => Ok(()),
    }
}
