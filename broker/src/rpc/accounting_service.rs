//! The accounting service: usage reports, their retention, and the present use of GPUs.

use mete_model::Span;
use mete_proto::admin::v1 as wire;
use mete_proto::admin::v1::accounting_service_server::AccountingService;
use mete_state::Command;
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::admin_service::{Admin, with_actor};
use crate::admin::{ReadError, gpus, usage};
use crate::handle::Handle;

#[derive(Clone, Debug)]
pub(super) struct Accounting {
    pub(super) handle: Handle,
    pub(super) admin: Admin,
}

#[tonic::async_trait]
impl AccountingService for Accounting {
    async fn get_usage(
        &self,
        request: Request<wire::GetUsageRequest>,
    ) -> Result<Response<wire::GetUsageResponse>, Status> {
        let report = usage::report(&self.handle, request.get_ref()).await?;
        if report.encoded_len() > super::MESSAGE_BYTES {
            let detail = format!(
                "{} rows are too many for one report; select a user, a role or a shorter period",
                report.rows.len()
            );
            return Err(ReadError::refused(mete_model::Code::Invalid, detail).into());
        }
        Ok(Response::new(report))
    }

    async fn list_gpus(
        &self,
        request: Request<wire::ListGpusRequest>,
    ) -> Result<Response<wire::ListGpusResponse>, Status> {
        Ok(Response::new(
            gpus::page(&self.handle, &request.get_ref().page_token).await?,
        ))
    }

    async fn set_usage_retention(
        &self,
        request: Request<wire::SetUsageRetentionRequest>,
    ) -> Result<Response<wire::SetUsageRetentionResponse>, Status> {
        let (caller, actor, request) = with_actor(request);
        let retention = Span(request.retention_ms);
        let command = Command::SetUsageRetention { retention, actor };
        let (revision, _) = self.admin.apply(&caller, command, request.dry_run).await?;
        Ok(Response::new(wire::SetUsageRetentionResponse { revision }))
    }
}
