//! One connection to the batch framework for a series of calls, such as the pages of a list.

use std::time::Duration;

use mete_client::admin::{Cluster, Error};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Gives each call the whole request timeout, so that a long list does not exceed it.
#[derive(Clone, Debug)]
pub struct BatchConnection {
    service: BatchServiceClient<Channel>,
    timeout: Duration,
}

impl BatchConnection {
    /// Finds the framework and connects.
    ///
    /// # Errors
    /// As [`Cluster::ask_batch`].
    pub async fn open(cluster: &Cluster) -> Result<Self, Error> {
        let service = cluster.ask_batch(|service| async { Ok(Response::new(service)) });
        Ok(Self {
            service: Box::pin(service).await?,
            timeout: cluster.timeout(),
        })
    }

    /// Makes one call.
    ///
    /// # Errors
    /// The refusal, or `TIMED_OUT`.
    pub async fn ask<T, F>(
        &self,
        call: impl FnOnce(BatchServiceClient<Channel>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let answer = self.in_time(Box::pin(call(self.service.clone())));
        Ok(answer.await?.into_inner())
    }

    /// Waits for an answer, or for the next message of a stream.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn in_time<T>(
        &self,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let answer = tokio::time::timeout(self.timeout, answer).await;
        Ok(answer.map_err(|_late| Error::BatchTimedOut(self.timeout))??)
    }
}
