//! The command line: its inputs, outputs and exit codes.

mod bench;
mod etcd_port;
mod exit_codes;
mod file_io;
mod fuzz;
mod history;
mod local_cluster;
mod terminal;
mod text_inputs;
