//! In-place resizing of running container groups.

use std::sync::Arc;

use mete_model::{RunId, Size};
use mete_proto::convert::{write_run, write_size};
use mete_proto::framework::v1 as fw;

use crate::calls::{acquire_permit, start};
use crate::error::{Error, Result};
use crate::session::Session;

impl Session {
    /// Changes the CPU, cores and memory of a running container group. Added resources are chosen
    /// from a [`crate::FreeView`] and granted immediately; removed ones become free once the node
    /// releases them. [`Session::run`] then shows the new grant, and
    /// [`crate::node::groups::size_of`] the limits in force.
    ///
    /// # Errors
    /// On error nothing changes. `INVALID`: see [`Size::fault`]. `UNSUPPORTED`: the run is not a
    /// container group. `NOT_READY`: it is not running. Otherwise as a refused [`Session::grant`].
    pub async fn resize(&self, run: &RunId, size: &Size) -> Result<()> {
        let request = fw::ResizeRequest {
            header: None,
            run: Some(write_run(run)),
            size: Some(write_size(size)),
        };
        let pending = start(&self.core, acquire_permit(&self.core).await?, request);
        let (core, run, size) = (Arc::clone(&self.core), run.clone(), size.clone());
        // A separate task keeps the view correct even if the caller is cancelled.
        let task = mete_client::spawn(async move {
            pending.await?;
            core.view().resized(&run, &size);
            Ok(())
        });
        task.await.unwrap_or(Err(Error::Closed))
    }
}
