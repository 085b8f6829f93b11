//! The broker's memory allocator.

use std::ffi::c_long;

use libmimalloc_sys::{mi_option_set_default, mi_option_t};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h`, for which the bindings have no constant.
const PURGE_DELAY_OPTION: mi_option_t = 15;
/// With mimalloc's default of one second, freed request buffers add a quarter to the resident memory under load.
const PURGE_DELAY_MS: c_long = 10;

/// Makes the allocator return free memory to the kernel sooner, unless `MIMALLOC_PURGE_DELAY` is set. Must be called
/// before the first thread is spawned.
#[expect(unsafe_code, reason = "mimalloc has no safe interface to its options")]
pub fn configure() {
    // SAFETY: The call takes no pointers and only requires that no other thread uses the options.
    unsafe { mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MS) }
}
