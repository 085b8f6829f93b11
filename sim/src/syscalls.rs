//! The replaced libc functions. The linker prefers these definitions to those of the shared library.
//!
//! Safety: each function has the contract of its manual page, which makes its pointers and descriptors valid. `syscall`
//! and `open64` are variadic; on x86-64 and AArch64 Linux, their integer arguments are passed like fixed ones.
#![expect(unsafe_code, reason = "defines C functions")]

use std::ffi::{CStr, c_char, c_int, c_long, c_uint, c_void};
use std::net::SocketAddrV4;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use libc::{clockid_t, epoll_event, pthread_attr_t, pthread_t, sockaddr_in, socklen_t, timespec};
use rand::RngCore as _;
use rustix::io::{Errno, Result};
use rustix::process::{Resource, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use crate::kernel::{self, Wait};
use crate::network::Descriptor;
use crate::thread::{self, Thread};

/// The clocks at the start of a simulation.
const UPTIME: Duration = Duration::from_secs(1_000_000);
const UNIX_TIME: Duration = Duration::from_secs(1_800_000_000);

/// Defines functions that run their body on a simulated thread, and call libc on any other. The name after `using`
/// gives the body access to libc's function.
macro_rules! replace {
    ($(fn $name:ident($($argument:ident: $type:ty),* $(,)?) -> $result:ty $(, using $real:ident)? $body:block)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            static REAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
            unsafe {
                if REAL.load(Ordering::Relaxed).is_null() {
                    let name = concat!(stringify!($name), "\0");
                    REAL.store(real_dlsym(libc::RTLD_NEXT, name.as_ptr().cast()), Ordering::Relaxed);
                }
                let real: unsafe extern "C" fn($($type),*) -> $result = std::mem::transmute(REAL.load(Ordering::Relaxed));
                $(let $real = real;)?
                if thread::is_simulated() $body else { real($($argument),*) }
            }
        }
    )*};
}

replace! {
    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
        let now = origin(clock) + thread::now();
        time.write(timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() });
        0
    }

    fn nanosleep(time: *const timespec, remaining: *mut timespec) -> c_int {
        thread::sleep(duration(&*time));
        0
    }

    fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, remaining: *mut timespec) -> c_int {
        thread::sleep(if flags == libc::TIMER_ABSTIME { until(clock, &*time) } else { duration(&*time) });
        0
    }

    fn sched_yield() -> c_int {
        thread::sleep(Duration::ZERO);
        0
    }

    fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
        let mut bytes = vec![0; len];
        kernel::with(|kernel| kernel.random.fill_bytes(&mut bytes));
        buffer.copy_from(bytes.as_ptr(), len);
        len as isize
    }

    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int, using real {
        // It would reveal the load of the real machine.
        match CStr::from_ptr(path).to_bytes().starts_with(b"/proc/thread-self/") {
            true => status(Err(Errno::NOENT)),
            false => real(path, flags, mode),
        }
    }

    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long, using real {
        match number {
            libc::SYS_futex => status(futex(a, b as c_int, c as u32, d as *const timespec)).into(),
            libc::SYS_getrandom => getrandom(a as *mut u8, b, 0) as c_long,
            _ => real(number, a, b, c, d, e, f),
        }
    }

    fn pthread_create(
        handle: *mut pthread_t, attributes: *const pthread_attr_t, main: Main, argument: *mut c_void,
    ) -> c_int, using real {
        let process = thread::CHILD_PROCESS.take().unwrap_or_else(|| thread::current().process);
        let thread = kernel::with(|kernel| kernel.add_thread(process));
        let start = Box::new(Start { thread: thread.clone(), main, argument });
        if real(handle, attributes, run_thread, Box::into_raw(start).cast()) != 0 {
            kernel::abort("failed to create a thread");
        }
        kernel::with(|kernel| kernel.handles.insert(*handle, thread.id));
        0
    }

    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int, using real {
        if let Some(id) = kernel::with(|kernel| kernel.handles.remove(&handle).filter(|id| kernel.is_alive(*id))) {
            thread::block(Wait::Exit(id), None);
        }
        real(handle, result)
    }

    fn epoll_wait(fd: c_int, events: *mut epoll_event, capacity: c_int, timeout_ms: c_int) -> c_int, using real {
        let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
        thread::block(Wait::Readable(BorrowedFd::borrow_raw(fd)), timeout);
        real(fd, events, capacity, 0)
    }

    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        match domain {
            libc::AF_INET => kernel::with(|kernel| kernel.network.socket(thread::current().process)),
            _ => status(Err(Errno::AFNOSUPPORT)),
        }
    }

    fn bind(fd: c_int, address: *const sockaddr_in, len: socklen_t) -> c_int {
        status(kernel::with(|kernel| kernel.network.bind(fd, decode(&*address).port())).map(|()| 0))
    }

    fn listen(fd: c_int, backlog: c_int) -> c_int {
        status(kernel::with(|kernel| kernel.network.listen(fd, kernel.now)).map(|()| 0))
    }

    fn accept4(fd: c_int, address: *mut sockaddr_in, len: *mut socklen_t, flags: c_int) -> c_int {
        let accepted = status(kernel::with(|kernel| kernel.network.accept(BorrowedFd::borrow_raw(fd))));
        if accepted >= 0 && !address.is_null() {
            getpeername(accepted, address, len);
        }
        accepted
    }

    fn connect(fd: c_int, address: *const sockaddr_in, len: socklen_t) -> c_int {
        let (fd, to) = (BorrowedFd::borrow_raw(fd), decode(&*address));
        status(kernel::with(|kernel| kernel.network.connect(fd, to, kernel.now)).map(|()| 0))
    }

    fn getsockname(fd: c_int, address: *mut sockaddr_in, len: *mut socklen_t) -> c_int {
        output(descriptor(fd).map(|socket| encode(socket.local)), address, len)
    }

    fn getpeername(fd: c_int, address: *mut sockaddr_in, len: *mut socklen_t) -> c_int {
        output(descriptor(fd).and_then(|socket| socket.peer.ok_or(Errno::NOTCONN)).map(encode), address, len)
    }

    fn getsockopt(fd: c_int, level: c_int, name: c_int, value: *mut c_int, len: *mut socklen_t) -> c_int {
        let error = descriptor(fd).map(|socket| if socket.refused { libc::ECONNREFUSED } else { 0 });
        let is_error = (level, name) == (libc::SOL_SOCKET, libc::SO_ERROR);
        output(if is_error { error } else { Err(Errno::NOPROTOOPT) }, value, len)
    }

    // Every socket behaves as with `TCP_NODELAY` and `SO_REUSEADDR`.
    fn setsockopt(fd: c_int, level: c_int, name: c_int, value: *const c_void, len: socklen_t) -> c_int {
        0
    }
}

/// The `getrandom` crate looks its function up at run time, and a program that is linked against an old glibc does not
/// export it.
#[unsafe(no_mangle)]
unsafe extern "C" fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void {
    unsafe {
        if CStr::from_ptr(name) == c"getrandom" {
            getrandom as *mut c_void
        } else {
            real_dlsym(library, name)
        }
    }
}

unsafe fn real_dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void {
    let version = if cfg!(target_arch = "x86_64") { c"GLIBC_2.2.5" } else { c"GLIBC_2.17" };
    unsafe {
        let real: Option<unsafe extern "C" fn(*mut c_void, *const c_char) -> *mut c_void> =
            std::mem::transmute(libc::dlvsym(libc::RTLD_NEXT, c"dlsym".as_ptr(), version.as_ptr()));
        real.unwrap_or_else(|| kernel::abort("the simulator needs glibc on x86-64 or AArch64"))(library, name)
    }
}

type Main = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

struct Start {
    thread: Arc<Thread>,
    main: Main,
    argument: *mut c_void,
}

unsafe extern "C" fn run_thread(start: *mut c_void) -> *mut c_void {
    extern "C" fn exit(_: *mut c_void) {
        thread::exit();
    }
    // glibc runs a key's destructor after those of thread-local variables, which may still take locks.
    static EXIT: LazyLock<libc::pthread_key_t> = LazyLock::new(|| {
        let mut key = 0;
        assert_eq!(
            unsafe { libc::pthread_key_create(&mut key, Some(exit)) },
            0,
            "failed to create a thread key"
        );
        key
    });
    let Start { thread, main, argument } = *unsafe { Box::from_raw(start.cast()) };
    thread::enter(thread);
    unsafe {
        libc::pthread_setspecific(*EXIT, std::ptr::dangling());
        main(argument)
    }
}

/// Implements the operations that the standard library and parking_lot use.
unsafe fn futex(address: usize, operation: c_int, value: u32, timeout: *const timespec) -> Result<c_int> {
    let timeout = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAIT => unsafe { timeout.as_ref() }.map(duration),
        libc::FUTEX_WAIT_BITSET => unsafe { timeout.as_ref() }.map(|time| until(libc::CLOCK_MONOTONIC, time)),
        libc::FUTEX_WAKE => {
            let waits = |wait| matches!(wait, Wait::Futex(at) if at == address);
            let woken = kernel::with(|kernel| kernel.wake(value as usize, waits));
            thread::maybe_yield();
            return Ok(woken as c_int);
        }
        _ => kernel::abort(&format!("futex operation {operation} is not simulated")),
    };
    if unsafe { AtomicU32::from_ptr(address as *mut u32) }.load(Ordering::Relaxed) != value {
        return Err(Errno::AGAIN);
    }
    if thread::block(Wait::Futex(address), timeout) { Ok(0) } else { Err(Errno::TIMEDOUT) }
}

fn status(result: Result<c_int>) -> c_int {
    result.unwrap_or_else(|error| {
        unsafe { *libc::__errno_location() = error.raw_os_error() };
        -1
    })
}

/// Stores a result in a buffer of `*len` bytes.
unsafe fn output<T>(result: Result<T>, buffer: *mut T, len: *mut socklen_t) -> c_int {
    status(result.and_then(|value| unsafe {
        if (len.replace(size_of::<T>() as socklen_t) as usize) < size_of::<T>() {
            return Err(Errno::INVAL);
        }
        buffer.write_unaligned(value);
        Ok(0)
    }))
}

fn descriptor(fd: c_int) -> Result<Descriptor> {
    kernel::with(|kernel| kernel.network.descriptor(fd).copied())
}

fn decode(address: &sockaddr_in) -> SocketAddrV4 {
    SocketAddrV4::new(u32::from_be(address.sin_addr.s_addr).into(), u16::from_be(address.sin_port))
}

fn encode(address: SocketAddrV4) -> sockaddr_in {
    let sin_addr = libc::in_addr { s_addr: address.ip().to_bits().to_be() };
    sockaddr_in {
        sin_family: libc::AF_INET as _,
        sin_port: address.port().to_be(),
        sin_addr,
        sin_zero: [0; 8],
    }
}

fn origin(clock: clockid_t) -> Duration {
    if matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE) { UNIX_TIME } else { UPTIME }
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn until(clock: clockid_t, time: &timespec) -> Duration {
    duration(time).saturating_sub(origin(clock) + thread::now())
}

/// Makes parking_lot count the calling thread, without parking it.
pub(crate) fn register_with_parking_lot() {
    static KEY: u8 = 0;
    let token = parking_lot_core::DEFAULT_PARK_TOKEN;
    unsafe { parking_lot_core::park(&raw const KEY as usize, || false, || (), |_, _| (), token, None) };
}

/// Applies the settings that the threads of a simulation inherit.
pub(crate) fn prepare_process() {
    // Programs see one CPU on every machine, and passing the turn needs no interrupt.
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu());
    sched_setaffinity(None, &cpus).expect("failed to set the CPU affinity");
    // The thread that gets the turn does not preempt the one that is about to wait.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &libc::sched_param { sched_priority: 0 }) };
    // A killed process leaks its descriptors.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).ok();
}

/// Ends the real process at once. The standard function runs destructors, during which other threads could run.
pub fn exit(code: u8) -> ! {
    unsafe { libc::_exit(code.into()) }
}
