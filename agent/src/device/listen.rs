//! Serves `kubelet.sock`, the kubelet's registration socket for device plugins.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::{UnixListener, UnixStream};
use tonic::{Request, Response, Status};

use super::Devices;
use crate::kubelet::authority;
use crate::kubelet::deviceplugin::registration_server::{Registration, RegistrationServer};
use crate::kubelet::deviceplugin::{Empty, RegisterRequest};

pub(super) const SOCKET: &str = "kubelet.sock";
pub(super) const VERSION: &str = "v1beta1";
/// How often to check that the socket has not been replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Serves plugin registrations in `directory` and never returns. Yields the directory to a kubelet,
/// whether that starts earlier or later.
pub(super) async fn serve(devices: &Devices, directory: &Path) {
    let mut has_logged = false;
    loop {
        match claim(directory).await {
            Ok((listener, inode)) => {
                tracing::info!(directory = %directory.display(), "serving device plugins");
                devices.0.is_served.send_replace(true);
                has_logged = false;
                let service = RegistrationService {
                    devices: devices.clone(),
                    directory: directory.to_owned(),
                };
                let serving = tonic::transport::Server::builder()
                    .add_service(RegistrationServer::new(service))
                    .serve_with_incoming(authority::incoming(listener));
                tokio::select! {
                    ended = serving => if let Err(error) = ended {
                        tracing::warn!(%error, "the device plugin registration server failed");
                    },
                    () = replaced(directory.join(SOCKET), inode) => {
                        tracing::warn!("{SOCKET} was removed or replaced; disconnecting plugins");
                        // The socket's new owner may also allocate the devices.
                        devices.drop_plugins();
                        continue;
                    }
                }
                devices.drop_plugins();
            }
            Err(error) if !has_logged => {
                let directory = directory.display();
                tracing::warn!(%error, "cannot serve device plugins in {directory}; retrying");
                has_logged = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Binds the socket after deleting all sockets in the directory. Plugins that watch only their own
/// socket register again when it disappears.
async fn claim(directory: &Path) -> io::Result<(UnixListener, u64)> {
    std::fs::create_dir_all(directory)?;
    let socket = directory.join(SOCKET);
    if UnixStream::connect(&socket).await.is_ok() {
        let text = "a kubelet or another agent serves this directory; stop it, or choose another \
             directory";
        return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
    }
    for entry in std::fs::read_dir(directory)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    let listener = crate::private_dir::private_socket(&socket)?;
    let inode = std::fs::metadata(&socket)?.ino();
    Ok((listener, inode))
}

async fn replaced(socket: PathBuf, inode: u64) {
    while std::fs::metadata(&socket).is_ok_and(|found| found.ino() == inode) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct RegistrationService {
    devices: Devices,
    directory: PathBuf,
}

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let request = request.into_inner();
        let refused = |why: String| {
            let resource = &request.resource_name;
            tracing::warn!(resource, why, "rejected a device plugin");
            Status::invalid_argument(why)
        };
        if request.version != VERSION {
            let version = &request.version;
            let why = format!("API version '{version}' is not supported; register with {VERSION}");
            return Err(refused(why));
        }
        let endpoint = Path::new(&request.endpoint);
        if endpoint.file_name() != Some(endpoint.as_os_str()) {
            let version = &request.endpoint;
            let why = format!("endpoint '{version}' is not the name of a socket in this directory");
            return Err(refused(why));
        }
        let socket = self.directory.join(endpoint);
        let taken = self.devices.register_plugin(&request.resource_name, socket);
        taken.map_err(refused)?;
        Ok(Response::new(Empty {}))
    }
}
