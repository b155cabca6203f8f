//! Hosts the PMIx server of the node's libpmix, which is loaded at run time.
//!
//! PMIx standardizes a C interface and no wire format, so the library talks to the clients. This
//! module describes the step to it and passes its upcalls to the hub. The declarations follow
//! `pmix_server.h`.
#![expect(unsafe_code, reason = "libpmix is a C library")]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, OnceLock};
use std::{fs, io, ptr, slice};

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW, Symbol};
use mete_client::root_cause;
use parking_lot::Mutex;
use rustix::process::{getegid, geteuid};
use tempfile::TempDir;

use super::{Event, FenceId, Node};

const LIBRARY: &str = "libpmix.so.2";
const SUCCESS: c_int = 0;
/// Success, and the completion callback will not be called.
const OPERATION_SUCCEEDED: c_int = -157;
const RANK_WILDCARD: u32 = u32::MAX - 1;

/// The upcalls carry no context, and libpmix supports one server in a process.
static NODE: OnceLock<Arc<Node>> = OnceLock::new();
static FENCES: Mutex<Vec<PendingFence>> = Mutex::new(Vec::new());

/// A pointer that this module only passes on, or leaves null.
type Opaque = *mut c_void;
const NULL: Opaque = ptr::null_mut();

type Release = unsafe extern "C" fn(*mut Vec<u8>);
type FenceDone = unsafe extern "C" fn(c_int, *const u8, usize, Opaque, Release, *mut Vec<u8>);
type Init = unsafe extern "C" fn(*const Opaque, *const Info<'_>, usize) -> c_int;
type RegisterNamespace =
    unsafe extern "C" fn(*const u8, c_int, *const Info<'_>, usize, Opaque, Opaque) -> c_int;
type RegisterClient = unsafe extern "C" fn(&Proc, u32, u32, Opaque, Opaque, Opaque) -> c_int;
type SetupFork = unsafe extern "C" fn(&Proc, &mut *const *const c_char) -> c_int;

/// `pmix_proc_t`.
#[repr(C)]
struct Proc {
    namespace: [u8; 256],
    rank: u32,
}

impl Proc {
    fn new(node: &Node, rank: u32) -> Self {
        let namespace = padded(&node.plan.namespace);
        Self { namespace, rank }
    }
}

/// `pmix_info_t`.
#[repr(C)]
struct Info<'a> {
    key: [u8; 512],
    flags: u32,
    value: Value,
    text: PhantomData<&'a CStr>,
}

/// `pmix_value_t`.
#[repr(C)]
struct Value {
    kind: Kind,
    data: Data,
}

/// `pmix_data_type_t`.
#[repr(u16)]
enum Kind {
    String = 3,
    Uint32 = 14,
    Rank = 40,
}

#[repr(C)]
union Data {
    text: *const c_char,
    number: u32,
    largest_member: [usize; 3],
}

impl<'a> Info<'a> {
    fn new(key: &str, kind: Kind, data: Data) -> Self {
        Self {
            key: padded(key),
            flags: 0,
            value: Value { kind, data },
            text: PhantomData,
        }
    }

    fn text(key: &str, text: &'a CStr) -> Self {
        let text = text.as_ptr();
        Self::new(key, Kind::String, Data { text })
    }

    fn number(key: &str, number: usize) -> Self {
        let number = number.try_into().unwrap_or(u32::MAX);
        Self::new(key, Kind::Uint32, Data { number })
    }
}

/// A NUL-terminated string in a fixed array.
fn padded<const N: usize>(text: &str) -> [u8; N] {
    let (mut array, len) = ([0; N], text.len().min(N - 1));
    array[..len].copy_from_slice(&text.as_bytes()[..len]);
    array
}

struct PendingFence {
    ranks: Vec<u32>,
    done: FenceDone,
    context: Opaque,
}

// SAFETY: libpmix lets any thread complete a fence.
unsafe impl Send for PendingFence {}

/// The running server.
pub(super) struct Pmix {
    pub(super) address: SocketAddr,
    directory: TempDir,
}

impl Pmix {
    pub(super) const SERVER_NAMESPACE: &str = "mete-server";
    /// The only data store whose clients need no variables from the running server.
    pub(super) const DATA_STORE: &str = "hash";

    pub(super) fn start(node: &Arc<Node>) -> io::Result<Self> {
        NODE.set(Arc::clone(node))
            .map_err(|_| io::Error::other("this process already runs a server"))?;
        let api = Api::load()?;
        let mut builder = tempfile::Builder::new();
        let builder = builder
            .prefix("mete-pmix-")
            .permissions(fs::Permissions::from_mode(0o700));
        // TMPDIR comes from the submitting host and may not exist here.
        let directory = builder.tempdir().or_else(|_| builder.tempdir_in("/tmp"))?;
        let path = CString::new(directory.path().as_os_str().as_bytes())?;
        api.init(node, &path)?;
        api.register_step(node, &path)?;
        for rank in &node.ranks {
            api.register_client(&Proc::new(node, *rank), node.plan.appears_as_root)?;
        }
        let address = api.address(&Proc::new(node, 0))?;
        Ok(Self { address, directory })
    }

    pub(super) fn remove_files(&self) {
        let _ = fs::remove_dir_all(&self.directory);
    }

    /// Does nothing if this node takes no part in the fence.
    pub(super) fn complete_fence(ranks: &[u32], data: Vec<u8>) {
        let fence = FENCES.lock().extract_if(.., |it| it.ranks == ranks).next();
        if let Some(PendingFence { done, context, .. }) = fence {
            let (bytes, len) = (data.as_ptr(), data.len());
            let owner = Box::into_raw(Box::new(data));
            // SAFETY: the callback is used once, and the bytes live until libpmix calls `release`.
            unsafe { done(SUCCESS, bytes, len, context, release, owner) };
        }
    }
}

/// The library's functions. Without a completion callback, each blocks and copies its arguments.
struct Api(&'static Library);

impl Api {
    fn load() -> io::Result<Self> {
        // SAFETY: libpmix's initializers have no preconditions. Its plugins need its symbols.
        let library = unsafe { Library::open(Some(LIBRARY), RTLD_NOW | RTLD_GLOBAL) };
        let library = library.map_err(|error| {
            io::Error::other(format!(
                "{}; install libpmix on the node or use mpirun",
                root_cause(&error)
            ))
        })?;
        // The library starts threads, so it is never unloaded.
        Ok(Self(Box::leak(Box::new(library))))
    }

    /// Passes the function `name`, whose type must be `F`, to `call` and checks the status.
    unsafe fn call<F>(&self, name: &str, call: impl FnOnce(Symbol<F>) -> c_int) -> io::Result<()> {
        // SAFETY: the caller guarantees the type.
        let function = unsafe { self.0.get(name.as_bytes()) };
        let function = function.map_err(|error| io::Error::other(root_cause(&error)))?;
        match call(function) {
            SUCCESS | OPERATION_SUCCEEDED => Ok(()),
            status => Err(io::Error::other(format!("{name} returned {status}"))),
        }
    }

    fn init(&self, node: &Node, directory: &CStr) -> io::Result<()> {
        // `pmix_server_module_t` is a table of optional functions that grows with each version.
        let module = Box::leak(Box::new([NULL; 64]));
        module[..4].copy_from_slice(&[
            connected as Opaque,
            finalized as Opaque,
            abort as Opaque,
            fence as Opaque,
        ]);
        let namespace = CString::new(Pmix::SERVER_NAMESPACE)?;
        let data_store = CString::new(Pmix::DATA_STORE)?;
        let host = CString::new(node.name.as_str())?;
        let info = [
            Info::text("pmix.srv.nspace", &namespace),
            Info::new("pmix.srv.rank", Kind::Rank, Data { number: 0 }),
            Info::text("pmix.srvr.tmpdir", directory),
            Info::text("pmix.sys.tmpdir", directory),
            Info::text("pmix.gds.mod", &data_store),
            Info::text("pmix.hname", &host),
        ];
        // SAFETY: the types match the header, and the arguments outlive the call.
        unsafe {
            self.call::<Init>("PMIx_server_init", |init| {
                init(module.as_ptr(), info.as_ptr(), info.len())
            })
        }
    }

    /// libpmix derives each rank's node, local rank and peers from the two maps.
    fn register_step(&self, node: &Node, directory: &CStr) -> io::Result<()> {
        let plan = &node.plan;
        let list = |ranks: &[u32]| Vec::from_iter(ranks.iter().map(u32::to_string)).join(",");
        let (names, ranks): (Vec<&str>, Vec<String>) = (plan.nodes.iter())
            .map(|(name, ranks)| (name.as_str(), list(ranks)))
            .unzip();
        let names = CString::new(names.join(","))?;
        let ranks = CString::new(ranks.join(";"))?;
        let id = CString::new(plan.namespace.as_str())?;
        let info = [
            Info::text("pmix.jobid", &id),
            Info::number("pmix.univ.size", plan.size()),
            Info::number("pmix.job.size", plan.size()),
            Info::number("pmix.max.size", plan.size()),
            Info::number("pmix.job.napps", 1),
            Info::number("pmix.appnum", 0),
            Info::text("pmix.nmap", &names),
            Info::text("pmix.pmap", &ranks),
            Info::text("pmix.tmpdir", directory),
            Info::text("pmix.nsdir", directory),
        ];
        let name = Proc::new(node, RANK_WILDCARD).namespace;
        let local = node.ranks.len().try_into().map_err(io::Error::other)?;
        // SAFETY: the types match the header, and the arguments outlive the call.
        unsafe {
            self.call::<RegisterNamespace>("PMIx_server_register_nspace", |register| {
                register(name.as_ptr(), local, info.as_ptr(), info.len(), NULL, NULL)
            })
        }
    }

    fn register_client(&self, client: &Proc, as_root: bool) -> io::Result<()> {
        let (user, group) = if as_root {
            (0, 0)
        } else {
            (geteuid().as_raw(), getegid().as_raw())
        };
        // SAFETY: the types match the header, and the arguments outlive the call.
        unsafe {
            self.call::<RegisterClient>("PMIx_server_register_client", |register| {
                register(client, user, group, NULL, NULL, NULL)
            })
        }
    }

    /// Finds the library's listener in the variables that it would give to a client.
    fn address(&self, client: &Proc) -> io::Result<SocketAddr> {
        let mut next = ptr::null();
        // SAFETY: the types match the header. The result is a null-terminated array of C strings.
        unsafe {
            self.call::<SetupFork>("PMIx_server_setup_fork", |setup| setup(client, &mut next))?;
            while !next.is_null() && !(*next).is_null() {
                let variable = CStr::from_ptr(*next).to_string_lossy();
                if let Some((_, address)) = variable.split_once(";tcp4://") {
                    return address.parse().map_err(io::Error::other);
                }
                next = next.add(1);
            }
        }
        Err(io::Error::other("libpmix does not listen on IPv4"))
    }
}

fn send(event: Event) {
    if let Some(node) = NODE.get() {
        node.send(event);
    }
}

extern "C" fn connected(client: &Proc, _object: Opaque, _done: Opaque, _context: Opaque) -> c_int {
    send(Event::Initialized { rank: client.rank });
    OPERATION_SUCCEEDED
}

extern "C" fn finalized(client: &Proc, _object: Opaque, _done: Opaque, _context: Opaque) -> c_int {
    send(Event::Finalized { rank: client.rank });
    OPERATION_SUCCEEDED
}

/// Never completes: the client waits until `srun` kills it.
extern "C" fn abort(
    client: &Proc,
    _object: Opaque,
    status: c_int,
    _message: Opaque,
    _procs: Opaque,
    _procs_len: usize,
    _done: Opaque,
    _context: Opaque,
) -> c_int {
    send(Event::aborted_by(client.rank, status));
    SUCCESS
}

/// Called when all local participants have arrived.
unsafe extern "C" fn fence(
    procs: *const Proc,
    procs_len: usize,
    _info: Opaque,
    _info_len: usize,
    data: *const u8,
    data_len: usize,
    done: FenceDone,
    context: Opaque,
) -> c_int {
    // SAFETY: both arrays are valid during the upcall.
    let (procs, data) = unsafe { (array(procs, procs_len), array(data, data_len).to_vec()) };
    let mut ranks: Vec<u32> = procs.iter().map(|proc| proc.rank).collect();
    if ranks.contains(&RANK_WILDCARD) {
        ranks.clear();
    }
    ranks.sort_unstable();
    let id = FenceId::Pmix(ranks.clone());
    FENCES.lock().push(PendingFence {
        ranks,
        done,
        context,
    });
    send(Event::Fence { id, data });
    SUCCESS
}

unsafe extern "C" fn release(data: *mut Vec<u8>) {
    // SAFETY: this is the box from `complete_fence`, and libpmix releases it once.
    drop(unsafe { Box::from_raw(data) });
}

/// `start` must be null or point to `len` items that outlive the result.
unsafe fn array<'a, T>(start: *const T, len: usize) -> &'a [T] {
    if start.is_null() {
        return &[];
    }
    // SAFETY: the caller guarantees it.
    unsafe { slice::from_raw_parts(start, len) }
}
