//! A real S3 server on loopback, with one bucket. rclone is also the independent client for it.

use std::fs;
use std::path::{Path, PathBuf};

use harness::Process;
use harness::documents::{run, run_until, shell};
use harness::ports::free_port;
use tempfile::TempDir;

use crate::wait::until;

/// With this name, `127.0.0.1` is the bucket's virtual host, which needs no DNS record.
pub(crate) const BUCKET: &str = "127";
pub(crate) const ACCESS_KEY: &str = "your-access-key";
pub(crate) const SECRET_KEY: &str = "your-secret-key";
/// A command prefix that removes the test runner's credentials and proxies.
pub(crate) const CLEAN_ENV: &str = r#"env -i "PATH=$PATH" AWS_EC2_METADATA_DISABLED=true"#;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Product {
    MinIo,
    SeaweedFs,
    Rclone,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Http,
    /// With a self-signed certificate for `localhost`.
    Https,
    VirtualHosted,
}

pub(crate) struct Server {
    process: Option<Process>,
    dir: TempDir,
    product: Product,
    endpoint: Endpoint,
    /// The HTTP and gRPC ports of each of the `SERVICES`. The other products use the first ones.
    ports: [[u16; 2]; 4],
}

impl Server {
    pub(crate) fn start(product: Product, endpoint: Endpoint) -> Server {
        let ports = SERVICES.map(|_| [free_port(), free_port()]);
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data").join(BUCKET)).unwrap();
        let mut server = Server { process: None, dir, product, endpoint, ports };
        server.create_certificate("server");
        server.restart();
        server
    }

    /// Creates a self-signed certificate with OpenSSL's defaults, which mark it as a CA.
    pub(crate) fn create_certificate(&self, name: &str) {
        self.run(&format!(
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=s3 -keyout {name}.key \
             -out {name}.crt -addext subjectAltName=DNS:localhost"
        ));
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Starts the process, and waits until the bucket accepts uploads.
    pub(crate) fn restart(&mut self) {
        let line = match self.product {
            Product::MinIo => self.minio_line(),
            Product::SeaweedFs => self.seaweedfs_line(),
            Product::Rclone => self.rclone_line(),
        };
        let mut command = shell(self.dir.path(), &format!("exec {CLEAN_ENV} HOME=. {line} >&2"));
        self.process = Some(Process::spawn(&mut command, &self.path("log")));
        let upload = format!("copyto --ignore-times server.crt :s3:{BUCKET}/ready");
        run_until(self.dir.path(), &self.client_line(&upload), |_| true);
        if self.product == Product::SeaweedFs {
            // The first upload starts the creation of the bucket's volumes. If the master's
            // election interrupts that, further uploads stall for 15 s.
            run_until(self.dir.path(), &format!("ls data/{BUCKET}_*.dat"), |volumes| {
                volumes.lines().count() >= BUCKET_VOLUMES_MIN
            });
        }
    }

    fn minio_line(&self) -> String {
        let mut variables = format!(
            "MINIO_ROOT_USER={ACCESS_KEY} MINIO_ROOT_PASSWORD={SECRET_KEY} MINIO_BROWSER=off \
             MINIO_UPDATE=off MINIO_CI_CD=on MINIO_KMS_SECRET_KEY={KMS_KEY}"
        );
        let certs = self.path("certs");
        fs::create_dir_all(&certs).unwrap();
        match self.endpoint {
            Endpoint::Http => {}
            Endpoint::Https => {
                fs::copy(self.path("server.crt"), certs.join("public.crt")).unwrap();
                fs::copy(self.path("server.key"), certs.join("private.key")).unwrap();
            }
            Endpoint::VirtualHosted => variables += " MINIO_DOMAIN=0.0.1",
        }
        let port = self.ports[0][0];
        format!("{variables} minio server data --certs-dir certs --address 127.0.0.1:{port}")
    }

    fn seaweedfs_line(&self) -> String {
        let mut line = format!(
            "AWS_ACCESS_KEY_ID={ACCESS_KEY} AWS_SECRET_ACCESS_KEY={SECRET_KEY} \
             weed -logtostderr server -dir=data -ip=127.0.0.1 -master.telemetry=false \
             -master.electionTimeout=1s -master.volumeSizeLimitMB=64 -volume.max=100 \
             -volume.minFreeSpace=0 -s3 -s3.port.iceberg=0"
        );
        for (service, [http, grpc]) in SERVICES.iter().zip(self.ports) {
            line += &format!(" -{service}.port={http} -{service}.port.grpc={grpc}");
        }
        line + match self.endpoint {
            Endpoint::Http => "",
            Endpoint::Https => " -s3.cert.file=server.crt -s3.key.file=server.key",
            Endpoint::VirtualHosted => " -s3.domainName=0.0.1",
        }
    }

    fn rclone_line(&self) -> String {
        let flags = match self.endpoint {
            Endpoint::Http => "",
            Endpoint::Https => "--cert server.crt --key server.key",
            Endpoint::VirtualHosted => "--force-path-style=false",
        };
        let address = format!("127.0.0.1:{}", self.ports[0][0]);
        format!(
            "rclone serve s3 data --addr {address} --auth-key {ACCESS_KEY},{SECRET_KEY} {flags}"
        )
    }

    fn url(&self, host: &str) -> String {
        let scheme = if self.endpoint == Endpoint::Https { "https" } else { "http" };
        format!("{scheme}://{host}:{}", self.ports[0][0])
    }

    /// The backup target for the prefix `prod`.
    pub(crate) fn target(&self) -> String {
        let host = if self.endpoint == Endpoint::VirtualHosted { "127.0.0.1" } else { "localhost" };
        format!("s3://{BUCKET}/prod?endpoint={}", self.url(host))
    }

    /// The variables that Quicraft needs for this server, as arguments of `env`.
    pub(crate) fn variables(&self) -> String {
        let setting = match self.endpoint {
            Endpoint::Http => String::new(),
            Endpoint::Https => format!("AWS_CA_BUNDLE={}", self.path("server.crt").display()),
            Endpoint::VirtualHosted => "AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true".to_owned(),
        };
        format!("AWS_ACCESS_KEY_ID={ACCESS_KEY} AWS_SECRET_ACCESS_KEY={SECRET_KEY} {setting}")
    }

    fn client_line(&self, arguments: &str) -> String {
        let is_path_style = self.endpoint != Endpoint::VirtualHosted;
        // For a virtual host, rclone prepends the bucket.
        let url = self.url(if is_path_style { "localhost" } else { "0.0.1" });
        format!(
            "{CLEAN_ENV} HOME=. rclone {arguments} --quiet --retries 1 --low-level-retries 1 \
             --s3-provider Other --s3-endpoint {url} --s3-force-path-style={is_path_style} \
             --s3-access-key-id {ACCESS_KEY} --s3-secret-access-key {SECRET_KEY} \
             --ca-cert server.crt --use-server-modtime"
        )
    }

    fn run(&self, line: &str) -> String {
        let (succeeded, output) = run(self.dir.path(), line);
        assert!(succeeded, "{line}: {output}");
        output
    }

    /// Waits until the number of the target's objects with this suffix is accepted.
    #[track_caller]
    pub(crate) fn until_count(&self, suffix: &str, accept: impl Fn(usize) -> bool) {
        let list = self.client_line(&format!("lsf --recursive :s3:{BUCKET}/prod"));
        until(suffix, || {
            let (succeeded, keys) = run(self.dir.path(), &list);
            succeeded && accept(keys.lines().filter(|key| key.ends_with(suffix)).count())
        });
    }

    /// Downloads the target, lets `change` modify the copy, and uploads the result.
    pub(crate) fn edit(&self, change: impl FnOnce(&Path)) {
        self.run(&self.client_line(&format!("sync --size-only :s3:{BUCKET}/prod copy")));
        change(&self.path("copy"));
        self.run(&self.client_line(&format!("sync --size-only copy :s3:{BUCKET}/prod")));
    }

    /// Whether the text appears in any file on the server's disk.
    pub(crate) fn stores_plaintext(&self, text: &str) -> bool {
        run(self.dir.path(), &format!("grep -rqF {text} data")).0
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
        // SeaweedFS creates its Unix sockets at fixed paths.
        for (service, [http, grpc]) in SERVICES.iter().zip(self.ports) {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-{http}.sock"));
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{grpc}.sock"));
        }
    }
}

/// The name and the value of the key with which MinIO implements SSE-S3 and SSE-KMS.
const KMS_KEY: &str = "backups:ZmVkY2JhOTg3NjU0MzIxMGZlZGNiYTk4NzY1NDMyMTA=";
const SERVICES: [&str; 4] = ["s3", "master", "volume", "filer"];
/// SeaweedFS creates at least this many volumes for a new bucket.
const BUCKET_VOLUMES_MIN: usize = 6;
