# Runs the GlideFS server and its CSI plugin on every client. Each client needs the raw_exec driver, the nbd kernel module,
# e2fsprogs, xfsprogs, and the programs glidefs and glidefs-csi. Store the secrets first:
#
#   nomad var put nomad/jobs/glidefs GLIDEFS_API_TOKEN=... AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=...
#
# Every item becomes an environment variable. Add GLIDEFS_PASSWORD to encrypt the data.

variable "store_url" {
  description = "Such as s3://my-bucket/cluster-a"
  type        = string
}

variable "endpoint" {
  description = "For a store other than Amazon S3"
  default     = ""
}

variable "region" {
  default = "us-east-1"
}

variable "journal" {
  description = "Set it to false until every client runs GlideFS 0.5.0 or later. Flushes then wait for a publish"
  type        = bool
  default     = true
}

variable "bin_dir" {
  default = "/usr/local/bin"
}

variable "revision" {
  description = "Any text, such as the release. Change it to replace the allocations after installing new programs in bin_dir"
  type        = string
  default     = ""
}

variable "nomad_data_dir" {
  description = "The clients' data_dir. raw_exec mounts nothing, so the plugin uses Nomad's own paths"
  default     = "/opt/nomad/data"
}

variable "cache_dir" {
  description = "On a local SSD. It holds the only copy of unpublished writes, so it must outlive the allocation"
  default     = "/var/lib/glidefs"
}

variable "cache_size" {
  default = "10GiB"
}

variable "memory_mb" {
  description = "The server's memory limit, which also covers its page cache"
  default     = 2048
}

variable "port" {
  default = 10810
}

variable "drain_time" {
  description = "Time for a stopping server to publish its writes. Raise the clients' max_kill_timeout to match"
  default     = "15m"
}

variable "unmount_time" {
  description = "Time for unmounts to finish before the plugin and the server stop. The clients' max_kill_timeout also limits it"
  default     = "15m"
}

locals {
  environment = <<-END
    {{ with nomadVar "nomad/jobs/glidefs" }}{{ range .Tuples }}{{ .K }}={{ .V | toJSON }}
    {{ end }}{{ end }}
  END
}

job "glidefs" {
  type = "system"
  # Workloads must not preempt their own storage.
  priority = 90

  update {
    max_parallel = 1
  }

  group "node" {
    network {
      port "api" {
        static = var.port
      }
    }

    # I/O waits while the server is down, so never give up on it.
    restart {
      attempts = 100
      interval = "5m"
      delay    = "1s"
      mode     = "delay"
    }

    # Nomad reports a task as stopped before it unmounts the task's volumes, so a drain stops this job during those unmounts.
    # Nomad stops a group's leader first and waits for it. This leader exits once every remaining device belongs to an allocation.
    task "wait-for-unmounts" {
      driver       = "raw_exec"
      leader       = true
      kill_signal  = "SIGTERM"
      kill_timeout = var.unmount_time

      config {
        command = "/bin/sh"
        args    = ["${NOMAD_TASK_DIR}/wait.sh"]
      }

      template {
        destination = "local/wait.sh"
        data        = <<-END
          # The plugin keeps one record for each device, until the device is gone.
          devices() { ls /run/glidefs-csi 2>/dev/null | wc -l; }
          # A mount's device number and root identify both a filesystem and a bound device node.
          devices_in_use() { grep -F /csi/monolith/glidefs/per-alloc/ /proc/self/mountinfo | cut -d' ' -f3,4 | sort -u | wc -l; }

          trap 'stopping=1' TERM
          until [ -n "$stopping" ]; do sleep 1; done
          # Five quiet seconds cover an unmount that is about to start, and the release that follows one.
          quiet=0
          while [ $quiet -lt 5 ]; do
            sleep 1
            if [ "$(devices)" -gt "$(devices_in_use)" ]; then quiet=0; else quiet=$((quiet + 1)); fi
          done
        END
      }

      resources {
        cpu    = 10
        memory = 32
      }
    }

    task "server" {
      driver       = "raw_exec"
      kill_signal  = "SIGTERM"
      kill_timeout = var.drain_time

      # Nomad stops a sidecar after the other tasks.
      lifecycle {
        hook    = "prestart"
        sidecar = true
      }

      config {
        command = "${var.bin_dir}/glidefs"
        args    = ["run", "--config", "${NOMAD_TASK_DIR}/glidefs.toml"]
      }

      env {
        STORE_URL  = var.store_url
        ENDPOINT   = var.endpoint
        AWS_REGION = var.region
        CACHE_DIR  = var.cache_dir
        CACHE_SIZE = var.cache_size
        JOURNAL    = var.journal ? "on" : "off"
        # No program reads it. Nomad replaces an allocation when its environment changes.
        REVISION = var.revision
      }

      template {
        data        = local.environment
        destination = "secrets/environment"
        env         = true
      }

      template {
        destination = "local/glidefs.toml"
        data        = <<-END
          cache.dir = "$${CACHE_DIR}"
          cache.disk_size = "$${CACHE_SIZE}"
          storage.url = "$${STORE_URL}"
          {{ with nomadVar "nomad/jobs/glidefs" }}{{ if .GLIDEFS_PASSWORD.Value }}
          storage.encryption_password = "$${GLIDEFS_PASSWORD}"
          {{ end }}{{ end }}
          {{ if env "ENDPOINT" }}
          aws.endpoint = "$${ENDPOINT}"
          aws.allow_http = {{ env "ENDPOINT" | regexMatch "^http://" }}
          {{ end }}
          {{ if eq (env "JOURNAL") "off" }}
          journal.enabled = false
          {{ end }}
          servers.nbd.unix_socket = "/run/glidefs-nomad/nbd.sock"
          servers.api.address = "$${NOMAD_ADDR_api}"
          servers.api.advertised_host = "$${NOMAD_IP_api}"
          servers.api.token = "$${GLIDEFS_API_TOKEN}"
        END
      }

      resources {
        cpu    = 500
        memory = var.memory_mb
      }
    }

    task "plugin" {
      driver = "raw_exec"

      config {
        command = "${var.bin_dir}/glidefs-csi"
        args    = ["--nbd", "/run/glidefs-nomad/nbd.sock", "--api", "http://${NOMAD_ADDR_api}", "--node-id", "${NOMAD_IP_api}"]
      }

      env {
        # Formatting needs a sparse file on a disk.
        TMPDIR   = "${NOMAD_TASK_DIR}"
        REVISION = var.revision
      }

      template {
        data        = "{{ with nomadVar \"nomad/jobs/glidefs\" }}GLIDEFS_API_TOKEN={{ .GLIDEFS_API_TOKEN | toJSON }}{{ end }}"
        destination = "secrets/environment"
        env         = true
      }

      csi_plugin {
        id                     = "glidefs"
        type                   = "monolith"
        mount_dir              = "/csi"
        stage_publish_base_dir = "${var.nomad_data_dir}/client/csi/monolith/glidefs"
        health_timeout         = "10m"
      }

      resources {
        cpu    = 100
        memory = 512
      }
    }
  }
}
