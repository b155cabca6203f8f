//! Watches a job through the batch framework's `Watch` stream, and reconnects when the stream
//! breaks.

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{WatchRequest, WatchResponse};

use tonic::Streaming;
use tonic::transport::Channel;

use crate::client::Cluster;
use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::output::note;

/// Delay before a broken stream is reopened or a submission is retried.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A stream that is being opened.
type Opening = Pin<Box<dyn Future<Output = Outcome<Streaming<WatchResponse>>> + Send>>;

/// A reconnecting watch of one job.
pub struct JobWatch<'a> {
    client: &'a Client,
    request: WatchRequest,
    stream: Option<Streaming<WatchResponse>>,
    opening: Option<Opening>,
    ended: bool,
    /// A warning about the current outage has been printed.
    is_in_outage: bool,
    /// The job is known to exist, so transient errors are retried.
    job_exists: bool,
}

impl fmt::Debug for JobWatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobWatch").finish_non_exhaustive()
    }
}

impl<'a> JobWatch<'a> {
    /// Watches a job; with `elements` also those that changed.
    pub fn new(client: &'a Client, job: &str, elements: bool) -> Self {
        Self {
            client,
            request: WatchRequest {
                job: job.to_owned(),
                elements,
            },
            stream: None,
            opening: None,
            ended: false,
            is_in_outage: false,
            job_exists: false,
        }
    }

    /// Set `is_own` if this process just submitted the job. Transient errors are then retried even
    /// before the first response.
    pub fn submitted(mut self, is_own: bool) -> Self {
        self.job_exists = is_own;
        self
    }

    /// The next change; `None` once the job is over.
    ///
    /// Cancel-safe: every stream begins with the job's current state.
    ///
    /// # Errors
    /// The request was rejected.
    pub async fn next(&mut self) -> Outcome<Option<WatchResponse>> {
        loop {
            if self.ended {
                return Ok(None);
            }
            match self.read().await {
                Ok(Some(change)) => {
                    self.is_in_outage = false;
                    self.job_exists = true;
                    self.ended = change.row.as_ref().is_some_and(|row| row.ended_ms != 0);
                    return Ok(Some(change));
                }
                Ok(None) => self.stream = None,
                Err(error) => {
                    self.stream = None;
                    self.tolerate(error)?;
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Outlasts an outage if the job is known to exist, because the job does too.
    fn tolerate(&mut self, error: CliError) -> Outcome {
        if !self.job_exists || !error.is_transient() {
            return Err(error);
        }
        if !std::mem::replace(&mut self.is_in_outage, true) {
            note(&format!("-- {}; retrying --", error.message));
        }
        Ok(())
    }

    async fn read(&mut self) -> Outcome<Option<WatchResponse>> {
        if self.stream.is_none() {
            // The future survives cancellation. Otherwise a caller that selects on a timer would
            // never finish connecting to a slow master.
            let opening = self.opening.get_or_insert_with(|| {
                Box::pin(open(self.client.cluster.clone(), self.request.clone()))
            });
            let opened = opening.await;
            self.opening = None;
            self.stream = Some(opened?);
        }
        match &mut self.stream {
            Some(stream) => Ok(stream.message().await?),
            None => Ok(None),
        }
    }
}

async fn open(cluster: Cluster, request: WatchRequest) -> Outcome<Streaming<WatchResponse>> {
    let call = |mut batch: BatchServiceClient<Channel>| async move { batch.watch(request).await };
    cluster.ask_batch(call).await
}
