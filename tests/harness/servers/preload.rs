//! `LD_PRELOAD` libraries that give a process another clock or more CPUs. Building them needs `cc`.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::binary;
use crate::mounts::run;

/// Adds the number of seconds in the file `CLOCK_FILE` to the wall clock.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>
static int (*real)(clockid_t, struct timespec *);
static volatile int64_t *offset;
__attribute__((constructor)) static void configure(void) {
    int file = open(getenv("CLOCK_FILE"), O_RDONLY);
    real = dlsym(RTLD_NEXT, "clock_gettime");
    offset = mmap(0, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}
int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!real) configure();
    int result = real(clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += *offset;
    return result;
}
"#;

const MANY_CPUS: &str = r#"
#include <string.h>
int sched_getaffinity(int pid, size_t bytes, unsigned char *mask) {
    memset(mask, 0, bytes);
    memset(mask, 0xff, 128 / 8);
    return 0;
}
"#;

/// The binary for a test that preloads a library: `TEST_DYNAMIC_BINARY`, whose file name must be
/// `quicraft`, or else the binary under test.
///
/// # Panics
/// If that binary is statically linked, because it would ignore the library without an error.
pub fn dynamic_binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let path = env::var("TEST_DYNAMIC_BINARY").unwrap_or_else(|_| binary().to_owned());
        // The variable makes the dynamic linker list the libraries instead of starting the binary.
        let mut command = Command::new(&path);
        let output = command.arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1").output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("libc.so"),
            "{path} ignores LD_PRELOAD: set TEST_DYNAMIC_BINARY to a dynamically linked build"
        );
        path
    });
    &PATH
}

/// The wall clock of a simulated machine. It can be set while the machine's processes are running.
pub struct Clock {
    library: PathBuf,
    file: PathBuf,
}

impl Clock {
    /// Creates a correct clock, with its files in `dir`.
    pub fn create(dir: &Path, name: &str) -> Clock {
        let file = dir.join(format!("{name}.clock"));
        fs::write(&file, 0_i64.to_ne_bytes()).unwrap();
        Clock { library: build(dir, "clock", CLOCK), file }
    }

    /// Sets the clock to this many seconds after the real time.
    pub fn set(&self, offset_s: i64) {
        let file = File::options().write(true).open(&self.file).unwrap();
        file.write_all_at(&offset_s.to_ne_bytes(), 0).unwrap();
    }

    /// The arguments of `env` in a shell command that give `quicraft` this clock.
    pub fn variables(&self) -> String {
        let bin = Path::new(dynamic_binary()).parent().unwrap().display();
        let (library, file) = (self.library.display(), self.file.display());
        format!("PATH={bin}:\"$PATH\" LD_PRELOAD={library} CLOCK_FILE={file}")
    }
}

/// Builds a library in `dir` with which a process sees 128 CPUs.
pub fn many_cpus(dir: &Path) -> PathBuf {
    build(dir, "cpus", MANY_CPUS)
}

fn build(dir: &Path, name: &str, code: &str) -> PathBuf {
    let [source, library] = ["c", "so"].map(|ending| dir.join(format!("{name}.{ending}")));
    if !library.exists() {
        fs::write(&source, code).unwrap();
        run(Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source])
            .arg("-ldl"));
    }
    library
}
