//! Passes requests for users and access rules to the name servers, which own them.

use mq_protocol::cluster::{AclChange, User};

use super::AdminService;
use crate::cluster::acl;
use crate::model::{Error, ErrorCode, RequestContext, Result};

impl AdminService {
    /// The name servers trust this node, so it must not relay requests that it has not checked.
    pub(crate) fn require_guard(&self) -> Result<()> {
        let text = "this broker has auth.mode = \"off\"; manage users with RaftMQ's mqadmin";
        if self.broker.guard.is_enabled() {
            Ok(())
        } else {
            Err(Error::new(ErrorCode::Forbidden, text.to_owned()))
        }
    }

    /// Applies all changes or none.
    pub(crate) async fn change_acl(&self, cx: &RequestContext, changes: Vec<AclChange>) -> Result<()> {
        self.require_guard()?;
        acl::change(&self.broker.cluster.name_servers, changes, self.random.uuid(), cx.respond_by()).await
    }

    /// Returns the named user, or all users if `name` is empty, without secrets.
    pub(crate) async fn list_users(&self, cx: &RequestContext, name: &str) -> Result<Vec<User>> {
        self.require_guard()?;
        acl::list(&self.broker.cluster.name_servers, name, cx.respond_by()).await
    }
}
