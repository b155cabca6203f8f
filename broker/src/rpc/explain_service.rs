//! The `mete.explain.v1` service: `mete why`, claim checks and previews.

use std::sync::Arc;

use mete_proto::explain::v1 as wire;
use mete_proto::explain::v1::explain_service_server::ExplainService;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::admin::starts::Starts;
use crate::admin::what_if::WhatIf;
use crate::admin::{Feed, admission, extension_check, reclaim_check, why};
use crate::handle::Handle;

/// The service.
#[derive(Clone, Debug)]
pub struct Explain {
    handle: Handle,
    feed: Arc<Feed>,
    what_if: WhatIf,
    starts: Starts,
}

impl Explain {
    /// Creates the service.
    #[must_use]
    pub fn new(handle: Handle, feed: Arc<Feed>) -> Self {
        let what_if = WhatIf::new(handle.clone());
        Self {
            starts: Starts::new(handle.clone()),
            handle,
            feed,
            what_if,
        }
    }
}

#[tonic::async_trait]
impl ExplainService for Explain {
    type ForecastStartsStream = ReceiverStream<Result<wire::ForecastStartsResponse, Status>>;

    async fn forecast_starts(
        &self,
        request: Request<wire::ForecastStartsRequest>,
    ) -> Result<Response<Self::ForecastStartsStream>, Status> {
        Ok(Response::new(
            self.starts.forecast(request.into_inner()).await?.into(),
        ))
    }

    async fn explain(
        &self,
        request: Request<wire::ExplainRequest>,
    ) -> Result<Response<wire::ExplainResponse>, Status> {
        let (caller, request) = (mete_client::Caller::of(&request), request.into_inner());
        let answer =
            why::explain(&self.handle, &self.feed, &self.what_if, &caller, request).await?;
        Ok(Response::new(answer))
    }

    async fn check_claim(
        &self,
        request: Request<wire::CheckClaimRequest>,
    ) -> Result<Response<wire::CheckClaimResponse>, Status> {
        let answer = admission::check(&self.handle, request.into_inner()).await?;
        Ok(Response::new(answer))
    }

    async fn check_reclaim(
        &self,
        request: Request<wire::CheckReclaimRequest>,
    ) -> Result<Response<wire::CheckReclaimResponse>, Status> {
        let answer = reclaim_check::check(&self.handle, request.into_inner()).await?;
        Ok(Response::new(answer))
    }

    async fn check_extension(
        &self,
        request: Request<wire::CheckExtensionRequest>,
    ) -> Result<Response<wire::CheckExtensionResponse>, Status> {
        let answer = extension_check::check(&self.handle, request.into_inner()).await?;
        Ok(Response::new(answer))
    }

    async fn preview(
        &self,
        request: Request<wire::PreviewRequest>,
    ) -> Result<Response<wire::PreviewResponse>, Status> {
        let answer = self.what_if.preview(request.into_inner()).await?;
        Ok(Response::new(answer))
    }
}
