//! The standard Prometheus `process_*` metrics.

use super::Families;
use crate::server::process_usage;

/// Adds the process metrics, if the operating system provides them.
pub(super) fn add(families: &mut Families) {
    let Some(usage) = process_usage() else { return };
    families.set("process_cpu_seconds_total", usage.load.cpu.as_secs_f64());
    families.set("process_resident_memory_bytes", usage.load.resident_bytes);
    families.set("process_virtual_memory_bytes", usage.virtual_bytes);
    families.set("process_open_fds", usage.open_files);
    if let Some(files_max) = usage.files_max {
        families.set("process_max_fds", files_max);
    }
    families.set("process_start_time_seconds", usage.started);
}
