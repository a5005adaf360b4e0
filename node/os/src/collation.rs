//! The locale that orders strings for `SORT … ALPHA` and for comparisons in Lua (`locale-collate`).
//!
//! The locale is set for the executor's thread only (`uselocale`). `setlocale` would race with
//! other threads that call the C library.

use holdfast_engine::Collate;
use std::cell::RefCell;
use std::cmp::Ordering;
use std::ffi::{CStr, CString};
use std::ptr;

thread_local! {
    /// `None` in the C locale.
    static CURRENT: RefCell<Option<Locale>> = const { RefCell::new(None) };
}

/// `LC_GLOBAL_LOCALE`, which stays the C locale in this process.
const GLOBAL: libc::locale_t = ptr::without_provenance_mut(usize::MAX);

struct Locale(libc::locale_t);

impl Drop for Locale {
    fn drop(&mut self) {
        // SAFETY: the object came from `newlocale` on this thread, and is not in use when freed.
        unsafe {
            if libc::uselocale(ptr::null_mut()) == self.0 {
                libc::uselocale(GLOBAL);
            }
            libc::freelocale(self.0);
        }
    }
}

/// Returns the locale name for a `locale-collate` value. An empty value defers to the environment.
pub fn name(configured: &str) -> String {
    let environment = ["LC_ALL", "LC_COLLATE", "LANG"].into_iter();
    let mut names = std::iter::once(configured.to_owned())
        .chain(environment.filter_map(|variable| std::env::var(variable).ok()));
    names.find(|name| !name.is_empty()).unwrap_or("C".into())
}

/// Loads a locale. Returns `Ok(None)` if it has the order of the C locale.
fn load(name: &str) -> Result<Option<Locale>, String> {
    if matches!(name, "C" | "POSIX") {
        return Ok(None);
    }
    let invalid = || format!("the locale '{name}' is not installed");
    let text = CString::new(name).map_err(|_| invalid())?;
    // SAFETY: the name is a C string, and a null base requests a new object.
    let locale = unsafe { libc::newlocale(libc::LC_COLLATE_MASK, text.as_ptr(), ptr::null_mut()) };
    match locale.is_null() {
        true => Err(invalid()),
        // `C.UTF-8` orders by code point, which in UTF-8 is the order of the bytes.
        false => {
            let locale = Locale(locale);
            Ok((!matches!(name, "C.UTF-8" | "C.utf8")).then_some(locale))
        }
    }
}

/// Returns whether [`select`] would succeed.
pub fn exists(name: &str) -> bool {
    load(name).is_ok()
}

/// Makes the calling thread collate by this locale.
///
/// # Errors
/// The locale is not installed. The previous one stays in use.
pub fn select(name: &str) -> Result<(), String> {
    let locale = load(name)?;
    // SAFETY: `CURRENT` keeps the object alive for as long as this thread uses it.
    unsafe { libc::uselocale(locale.as_ref().map_or(GLOBAL, |locale| locale.0)) };
    CURRENT.set(locale);
    Ok(())
}

/// Resets the calling thread to the C locale.
pub fn reset() {
    CURRENT.set(None);
}

/// Returns the calling thread's collation function, or `None` for plain byte order.
pub fn current() -> Option<Collate> {
    CURRENT.with_borrow(Option::is_some).then_some(compare)
}

fn compare(a: &CStr, b: &CStr) -> Ordering {
    // SAFETY: both arguments are valid C strings.
    unsafe { libc::strcoll(a.as_ptr(), b.as_ptr()) }.cmp(&0)
}
