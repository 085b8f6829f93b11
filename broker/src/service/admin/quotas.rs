//! Passes requests for quotas to the name servers, which own them.

use mq_protocol::quota::{Quota, Subject};

use super::AdminService;
use crate::cluster::quotas;
use crate::cluster::routes::NameServers;
use crate::model::{Error, ErrorCode, RequestContext, Result};

impl AdminService {
    pub(crate) fn has_name_servers(&self) -> bool {
        !self.broker.cluster.name_servers.is_empty()
    }

    fn quota_store(&self) -> Result<&NameServers> {
        let missing =
            || Error::new(ErrorCode::BadRequest, "quotas need name servers, and this broker has none".into());
        self.has_name_servers().then_some(&*self.broker.cluster.name_servers).ok_or_else(missing)
    }

    pub(crate) async fn list_quotas(&self) -> Result<Vec<(Subject, Quota)>> {
        let failed =
            |reason| Error::new(ErrorCode::HaNotAvailable, format!("failed to read the quotas: {reason}"));
        quotas::list(self.quota_store()?).await.map_err(failed)
    }

    /// Stores a quota, or without one, deletes it.
    pub(crate) async fn store_quota(
        &self,
        cx: &RequestContext,
        subject: &Subject,
        quota: Option<Quota>,
    ) -> Result<()> {
        quotas::store(self.quota_store()?, subject, quota, cx.respond_by()).await
    }
}
