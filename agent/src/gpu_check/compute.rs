//! Lists GPUs and computes on one through CUDA's driver API or HIP, which are loaded at run time.
//!
//! Nothing is released, because the process ends right afterwards.

#![expect(unsafe_code, reason = "these are calls of C libraries")]

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::mem::ManuallyDrop;
use std::ptr::{null, null_mut};

use libloading::Library;
use mete_client::root_cause;

use super::{Computation, Identity};

const KERNEL: &str = concat!(include_str!("kernel.ptx"), "\0");
const THREADS: u32 = 256;
const FILL: u32 = 0x1234_5678;

const CUDA: [&str; 1] = ["libcuda.so.1"];
/// The unversioned name comes only with the development package.
const HIP: [&str; 5] = [
    "libamdhip64.so",
    "libamdhip64.so.7",
    "libamdhip64.so.6",
    "libamdhip64.so.5",
    "/opt/rocm/lib/libamdhip64.so",
];

type Handle = *mut c_void;
type Outcome<T> = Result<T, Computation>;

/// Calls a function that returns an error code. The types are those of `cuda.h` and
/// `hip_runtime_api.h`.
macro_rules! call {
    ($api:ident.$name:ident($($value:expr => $type:ty),*)) => {{
        type Function = unsafe extern "C" fn($($type),*) -> c_int;
        // SAFETY: each use states the function's signature, and passes pointers to live values of
        // the sizes that it names.
        let code = unsafe { $api.function::<Function>(stringify!($name))?($($value),*) };
        $api.check(stringify!($name), code)?
    }};
}

pub(super) struct Api {
    /// Its threads outlive any use.
    library: ManuallyDrop<Library>,
    is_hip: bool,
}

impl Api {
    pub(super) fn load(is_hip: bool) -> Outcome<Self> {
        let names = if is_hip { &HIP[..] } else { &CUDA };
        let mut errors = Vec::new();
        for name in names {
            // SAFETY: these libraries are made to be loaded at run time.
            match unsafe { Library::new(*name) }.map(ManuallyDrop::new) {
                Ok(library) => return Ok(Self { library, is_hip }),
                Err(error) => errors.push(root_cause(&error)),
            }
        }
        let first = errors.into_iter().next();
        Err(Computation::NoLibrary(first.unwrap_or_default()))
    }

    /// # Safety
    /// `F` must be the function's type.
    unsafe fn function<F: Copy>(&self, name: &str) -> Outcome<F> {
        // SAFETY: the caller knows the type, and the library is never unloaded.
        let found = unsafe { self.library.get::<F>(name.as_bytes()) };
        found
            .map(|it| *it)
            .map_err(|error| Computation::NoLibrary(root_cause(&error)))
    }

    fn check(&self, call: &str, code: c_int) -> Outcome<()> {
        type HipName = unsafe extern "C" fn(c_int) -> *const c_char;
        type CudaName = unsafe extern "C" fn(c_int, *mut *const c_char) -> c_int;
        if code == 0 {
            return Ok(());
        }
        let mut name = null();
        // SAFETY: both functions give a static string, or leave the pointer null.
        let name = unsafe {
            if self.is_hip {
                name = self.function::<HipName>("hipGetErrorName")?(code);
            } else {
                self.function::<CudaName>("cuGetErrorName")?(code, &raw mut name);
            }
            if name.is_null() {
                c"an unknown error"
            } else {
                CStr::from_ptr(name)
            }
        };
        let text = format!("{call} returned {} ({code})", name.to_string_lossy());
        Err(Computation::Failed { code, text })
    }

    /// Initializes the library, and lists its GPUs.
    pub(super) fn devices(&self) -> Outcome<Vec<Identity>> {
        let mut count = 0;
        if self.is_hip {
            call!(self.hipInit(0 => c_uint));
            call!(self.hipGetDeviceCount(&raw mut count => *mut c_int));
        } else {
            call!(self.cuInit(0 => c_uint));
            call!(self.cuDeviceGetCount(&raw mut count => *mut c_int));
        }
        (0..count).map(|it| self.identity(it)).collect()
    }

    fn identity(&self, ordinal: c_int) -> Outcome<Identity> {
        let (mut pci, mut uuid, mut device) = ([0_u8; 32], [0_u8; 16], 0);
        if self.is_hip {
            call!(self.hipDeviceGetPCIBusId(pci.as_mut_ptr() => *mut u8, 31 => c_int, ordinal => c_int));
        } else {
            call!(self.cuDeviceGet(&raw mut device => *mut c_int, ordinal => c_int));
            call!(self.cuDeviceGetPCIBusId(pci.as_mut_ptr() => *mut u8, 31 => c_int, device => c_int));
            // The first version of this call gives a MIG instance its parent's UUID.
            call!(self.cuDeviceGetUuid_v2(&raw mut uuid => *mut [u8; 16], device => c_int));
        }
        let pci = CStr::from_bytes_until_nul(&pci).unwrap_or_default();
        Ok(Identity {
            pci: pci.to_string_lossy().to_lowercase(),
            uuid: (!self.is_hip).then(|| uuid::Uuid::from_bytes(uuid).to_string()),
        })
    }

    /// Computes on the first GPU, and says what was run.
    pub(super) fn compute(&self) -> Outcome<String> {
        let input = Vec::from_iter((0..THREADS).map(|it| it.wrapping_mul(0x9e37_79b9)));
        let (mut values, mut expected) = (input.clone(), input);
        let what = if self.is_hip {
            expected
                .iter_mut()
                .take(values.len() / 2)
                .for_each(|it| *it = FILL);
            self.fill_half(&mut values)?
        } else {
            for (index, value) in (0..).zip(&mut expected) {
                *value = value.wrapping_mul(3).wrapping_add(index);
            }
            self.run_kernel(&mut values)?
        };
        match values.iter().zip(&expected).filter(|(a, b)| a != b).count() {
            0 => Ok(what),
            wrong => Err(Computation::Wrong(format!(
                "{what} got {wrong} of {THREADS} values wrong"
            ))),
        }
    }

    fn run_kernel(&self, values: &mut [u32]) -> Outcome<String> {
        let (bytes, host) = (size_of_val(values), values.as_mut_ptr());
        let (mut version, mut device, mut memory) = (0, 0, 0_u64);
        let [mut context, mut module, mut kernel] = [null_mut(); 3];
        call!(self.cuDriverGetVersion(&raw mut version => *mut c_int));
        call!(self.cuDeviceGet(&raw mut device => *mut c_int, 0 => c_int));
        call!(self.cuDevicePrimaryCtxRetain(&raw mut context => *mut Handle, device => c_int));
        call!(self.cuCtxSetCurrent(context => Handle));
        call!(self.cuModuleLoadData(&raw mut module => *mut Handle, KERNEL.as_ptr() => *const u8));
        call!(self.cuModuleGetFunction(
            &raw mut kernel => *mut Handle, module => Handle, c"check".as_ptr() => *const c_char
        ));
        call!(self.cuMemAlloc_v2(&raw mut memory => *mut u64, bytes => usize));
        call!(self.cuMemcpyHtoD_v2(memory => u64, host => *const u32, bytes => usize));
        let mut parameters: [Handle; 1] = [(&raw mut memory).cast()];
        // One block, without shared memory, on the default stream.
        call!(self.cuLaunchKernel(
            kernel => Handle,
            1 => c_uint, 1 => c_uint, 1 => c_uint,
            THREADS => c_uint, 1 => c_uint, 1 => c_uint,
            0 => c_uint, null_mut() => Handle,
            parameters.as_mut_ptr() => *mut Handle, null_mut() => *mut Handle
        ));
        call!(self.cuCtxSynchronize());
        call!(self.cuMemcpyDtoH_v2(host => *mut u32, memory => u64, bytes => usize));
        Ok(format!(
            "a kernel on CUDA {}.{}",
            version / 1000,
            version % 1000 / 10
        ))
    }

    /// AMD has no portable code like PTX, so the GPU runs the runtime's own fill.
    fn fill_half(&self, values: &mut [u32]) -> Outcome<String> {
        let (bytes, half, host) = (size_of_val(values), values.len() / 2, values.as_mut_ptr());
        let mut memory = null_mut();
        call!(self.hipSetDevice(0 => c_int));
        call!(self.hipMalloc(&raw mut memory => *mut Handle, bytes => usize));
        call!(self.hipMemcpyHtoD(memory => Handle, host => *const u32, bytes => usize));
        call!(self.hipMemsetD32(memory => Handle, FILL.cast_signed() => c_int, half => usize));
        call!(self.hipDeviceSynchronize());
        call!(self.hipMemcpyDtoH(host => *mut u32, memory => Handle, bytes => usize));
        Ok("a fill and a copy on HIP".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_missing_function() {
        // SAFETY: this library is loaded already.
        let library = unsafe { Library::new("libc.so.6") }.expect("glibc");
        let api = Api {
            library: ManuallyDrop::new(library),
            is_hip: false,
        };
        // SAFETY: it is never called.
        let found = unsafe { api.function::<extern "C" fn()>("cuInit") };
        assert!(matches!(found, Err(Computation::NoLibrary(why)) if why.contains("cuInit")));
    }
}
