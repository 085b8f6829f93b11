//! Passes requests for users and access rules to the name servers, which own them.

use mq_protocol::cluster::{AclChange, User};

use super::AdminService;
use crate::cluster::acl;
use crate::model::{RequestContext, Result};

impl AdminService {
    /// Applies all changes or none. The name servers trust this node, so the guard must have checked the request.
    pub(crate) async fn change_acl(&self, cx: &RequestContext, changes: Vec<AclChange>) -> Result<()> {
        acl::change(&self.broker.cluster.name_servers, changes, self.random.uuid(), cx.respond_by()).await
    }

    /// Returns the named user, or all users if `name` is empty, without secrets.
    pub(crate) async fn list_users(&self, cx: &RequestContext, name: &str) -> Result<Vec<User>> {
        acl::list(&self.broker.cluster.name_servers, name, cx.respond_by()).await
    }
}
