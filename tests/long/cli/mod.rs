//! The command line: its inputs, outputs and exit codes.

mod bench;
mod bulk;
mod choice;
mod contexts;
mod etcd_port;
mod exit_codes;
mod false_success;
mod file_io;
mod fuzz;
mod history;
mod local_cluster;
mod login;
mod terminal;
mod text_inputs;
