//! Users and access rules, which the name servers own: requests for them, and this broker's copy.

mod copy;
pub(crate) mod restore;
pub(crate) mod sync;

use std::time::Instant;

use mq_protocol::acl::TABLE_BYTES_LIMIT;
use mq_protocol::cluster::acl_admin_client::AclAdminClient;
use mq_protocol::cluster::{AclChange, AdminResult, ChangeAclRequest, ListUsersRequest, User};

use crate::cluster::routes::NameServers;
use crate::model::{Error, ErrorCode, Result};

/// Leaves room for the other fields, and for users that were disabled while the table was full.
const RESPONSE_BYTES_MAX: usize = 2 * TABLE_BYTES_LIMIT;

/// Applies all changes or none. `request_id` must be random; it makes concurrent attempts and retries safe.
pub(crate) async fn change(
    servers: &NameServers,
    changes: Vec<AclChange>,
    request_id: String,
    deadline: Instant,
) -> Result<()> {
    let request = ChangeAclRequest { changes, request_id: request_id.into() };
    let send = |channel| {
        let request = request.clone();
        async move { AclAdminClient::new(channel).change_acl(request).await }
    };
    let response = servers.race(deadline, send).await.map_err(|reason| {
        Error::new(
            ErrorCode::ProxyTimeout,
            format!("the outcome is unknown: no name server confirmed the change: {reason}"),
        )
    })?;
    check(response.result)
}

/// Returns the named user, or all users if `name` is empty, without secrets.
pub(crate) async fn list(servers: &NameServers, name: &str, deadline: Instant) -> Result<Vec<User>> {
    let send = |channel| async move {
        let mut client = AclAdminClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        client.list_users(ListUsersRequest { name: name.to_owned() }).await
    };
    let response = servers.race(deadline, send).await.map_err(|reason| {
        Error::new(ErrorCode::HaNotAvailable, format!("no name server listed the users: {reason}"))
    })?;
    check(response.result)?;
    Ok(response.table.unwrap_or_default().users)
}

fn check(result: Option<AdminResult>) -> Result<()> {
    let AdminResult { code, message, changed: _ } = result.unwrap_or_default();
    match ErrorCode::try_from(code).unwrap_or(ErrorCode::InternalError) {
        ErrorCode::Ok => Ok(()),
        code => Err(Error::new(code, message)),
    }
}
