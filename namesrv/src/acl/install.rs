//! Keeps this node's guard up to date with the replicated users.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::node::Node;

/// Installs each new table until stopped. The revision never decreases, although the state may be reopened at an
/// older checkpoint.
///
/// The commit index is not stored, so a restarted node cannot replay its log without a leader. If that log changes
/// users, or the node is new, the first table waits for a read barrier: an earlier one could have a revoked user.
pub(crate) async fn run(node: Arc<Node>, stop: CancellationToken) {
    if !node.guard.is_enabled() {
        return;
    }
    let mut changes = node.state.users_revision();
    let task = async {
        let (mut installed, mut confirmed) = (None, false);
        loop {
            let node_for_install = Arc::clone(&node);
            let install = move || install_newer(&node_for_install, installed, confirmed);
            installed = tokio::task::spawn_blocking(install).await.unwrap_or(installed);
            if confirmed {
                node.guard.confirm();
            }
            confirmed = tokio::select! {
                () = node.contact.recorded() => true,
                Ok(()) = changes.changed() => false,
            };
        }
    };
    stop.run_until_cancelled(task).await;
}

/// Returns the revision that the guard has afterwards.
fn install_newer(node: &Node, installed: Option<u64>, confirmed: bool) -> Option<u64> {
    let published = {
        let tables = node.state.read();
        let is_due = match installed {
            Some(revision) => tables.users.revision() > revision,
            None => confirmed || tables.opened_latest_users,
        };
        if !is_due {
            return installed;
        }
        tables.users.published()
    };
    node.guard.install(&published.table);
    Some(published.table.revision)
}
