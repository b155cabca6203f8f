//! The standard gRPC services of every mete server: health, and reflection v1 and v1alpha.

use futures_util::FutureExt;
use tonic::service::RoutesBuilder;
use tonic_health::ServingStatus;

const HEALTH: &str = "grpc.health.v1.Health";

/// Adds health and reflection. `services` are the full names of the server's own services, such as
/// `mete.node.v1.NodeService`; reflection lists only what is served.
///
/// # Errors
/// The built-in descriptors cannot be decoded. Health is served even then.
pub fn add(routes: &mut RoutesBuilder, services: &[&str]) -> Result<(), String> {
    let (reporter, health) = tonic_health::server::health_reporter();
    for service in services.iter().chain(&[HEALTH]) {
        // The reporter's lock is not shared yet, so this never waits.
        let set = reporter.set_service_status(service, ServingStatus::Serving);
        tokio::task::unconstrained(set).now_or_never();
    }
    routes.add_service(health);
    let builder = || {
        let mut builder = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(crate::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Clients look up the types of error details here.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .with_service_name(HEALTH);
        for service in services {
            builder = builder.with_service_name(*service);
        }
        builder
    };
    let v1 = builder().build_v1().map_err(|error| error.to_string())?;
    let v1alpha = builder()
        .build_v1alpha()
        .map_err(|error| error.to_string())?;
    routes.add_service(v1).add_service(v1alpha);
    Ok(())
}
