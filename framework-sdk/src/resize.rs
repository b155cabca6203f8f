//! Runs of containers that change their size while they go on.

use std::sync::Arc;

use mete_model::{RunId, Size};
use mete_proto::convert::{write_run, write_size};
use mete_proto::framework::v1 as fw;

use crate::calls::{room, start};
use crate::error::{Error, Result};
use crate::session::Session;

impl Session {
    /// Gives a running group of containers more or less CPU, cores and memory. What it gains is
    /// named out of a [`crate::FreeView`] and granted at once; what it loses is free when its node
    /// has let go of it. [`Session::run`] has the new grant from now on, and
    /// [`crate::node::groups::size_of`] says what is in force.
    ///
    /// # Errors
    /// Nothing changes. `INVALID`: see [`Size::fault`]. `UNSUPPORTED`: it is a command, not
    /// containers. `NOT_READY`: it is not running. Else what refuses a [`Session::grant`].
    pub async fn resize(&self, run: &RunId, size: &Size) -> Result<()> {
        let request = fw::ResizeRequest {
            header: None,
            run: Some(write_run(run)),
            size: Some(write_size(size)),
        };
        let pending = start(&self.core, room(&self.core).await?, request);
        let (core, run, size) = (Arc::clone(&self.core), run.clone(), size.clone());
        // On its own, so that the picture is right also when nobody waits for the answer.
        let noted = tokio::spawn(async move {
            pending.await?;
            core.view().resized(&run, &size);
            Ok(())
        });
        noted.await.unwrap_or(Err(Error::Closed))
    }
}
