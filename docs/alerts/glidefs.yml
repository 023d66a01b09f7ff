# Prometheus alert rules. See docs/reference/metrics.md for the metrics.
# Severity "page" needs immediate action; "ticket" can wait for working hours.
groups:
  - name: glidefs
    rules:
      - alert: GlidefsDown
        expr: up{job="glidefs"} == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "GlideFS on {{ $labels.instance }} is down. Restart it with the same cache directory to recover unpublished writes."
          runbook: docs/runbooks/README.md

      - alert: GlidefsLogStopped
        expr: glidefs_log_stopped == 1
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "A cache write or fsync failed on {{ $labels.instance }}. Client writes fail with I/O errors."
          runbook: docs/runbooks/fsync-failed.md

      - alert: GlidefsExportDamaged
        expr: glidefs_export_damaged == 1
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "Export {{ $labels.export }} on {{ $labels.instance }} has lost unpublished writes. It is read-only until you accept the loss."
          runbook: docs/runbooks/fsync-failed.md

      - alert: GlidefsExportFenced
        expr: glidefs_export_fenced == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Export {{ $labels.export }} is fenced on {{ $labels.instance }}: another node took ownership."
          runbook: docs/runbooks/export-fenced.md

      - alert: GlidefsSalvage
        expr: glidefs_export_salvage_bytes > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Export {{ $labels.export }} has writes on {{ $labels.instance }} that can no longer be published. Salvage or discard them."
          runbook: docs/runbooks/export-fenced.md

      - alert: GlidefsVolumeVanished
        expr: glidefs_export_vanished == 1
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "The root object of export {{ $labels.export }} is missing or unreadable."
          runbook: docs/runbooks/volume-vanished.md

      - alert: GlidefsScrubFoundDamage
        expr: glidefs_scrub_damaged > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} volumes or snapshots in the store of {{ $labels.instance }} are damaged. GET /api/scrub names them."
          runbook: docs/runbooks/volume-vanished.md

      - alert: GlidefsExportReadOnly
        expr: glidefs_export_read_only == 1 and glidefs_export_clients > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "A client is connected to export {{ $labels.export }} read-only on {{ $labels.instance }} because another node owns it."
          runbook: docs/runbooks/volume-read-only.md

      - alert: GlidefsClientErrors
        expr: increase(glidefs_export_errors_total[5m]) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Export {{ $labels.export }} on {{ $labels.instance }} returns I/O errors. The ERROR message in the server log names the runbook."
          runbook: docs/runbooks/README.md

      - alert: GlidefsSyncBehind
        expr: glidefs_export_sync_lag_seconds > 60
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "Sync lag of export {{ $labels.export }} is {{ $value | humanizeDuration }}. Losing the node would lose its unpublished writes."
          runbook: docs/runbooks/store-unavailable.md

      - alert: GlidefsSyncFarBehind
        expr: glidefs_export_sync_lag_seconds > 900
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Sync lag of export {{ $labels.export }} is {{ $value | humanizeDuration }}. Writes will be throttled as the cache fills."
          runbook: docs/runbooks/store-unavailable.md

      - alert: GlidefsStoreFails
        expr: |
          sum by (instance) (rate(glidefs_store_requests_total{outcome=~"retry|unknown|refused"}[5m]))
            > 0.5 * sum by (instance) (rate(glidefs_store_requests_total[5m]))
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "More than half of the object store requests from {{ $labels.instance }} fail."
          runbook: docs/runbooks/store-unavailable.md

      - alert: GlidefsStoreRefuses
        expr: sum by (instance) (increase(glidefs_store_requests_total{outcome="refused"}[10m])) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "The object store rejects requests from {{ $labels.instance }}. Check credentials and permissions."
          runbook: docs/runbooks/store-unavailable.md

      - alert: GlidefsWritersThrottled
        expr: rate(glidefs_export_throttled_seconds_total[5m]) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Export {{ $labels.export }} on {{ $labels.instance }} is throttled because writes outpace uploads."
          runbook: docs/runbooks/store-unavailable.md

      - alert: GlidefsWritersWait
        expr: glidefs_cache_writers_waiting > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Writes on {{ $labels.instance }} are blocked waiting for cache space."
          runbook: docs/runbooks/store-unavailable.md

      - alert: GlidefsJournalDown
        expr: glidefs_export_journal_up == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Export {{ $labels.export }} on {{ $labels.instance }} cannot use its journal. Flushes wait for a publish."
          runbook: docs/runbooks/journal.md

      - alert: GlidefsCacheDiskFull
        expr: glidefs_cache_disk_full == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "The cache disk on {{ $labels.instance }} is full. The cache cannot grow to its configured size."
          runbook: docs/runbooks/cache-disk-full.md

      - alert: GlidefsCacheDecays
        expr: increase(glidefs_export_cache_decayed_reads_total[1h]) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "The cache disk on {{ $labels.instance }} returned corrupt pages of export {{ $labels.export }}. The server fetched them from the object store."
          runbook: docs/runbooks/fsync-failed.md

      - alert: GlidefsStoreRequestsMany
        expr: sum by (instance) (rate(glidefs_store_requests_total[1h])) > 50
        for: 6h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} sends {{ $value | humanize }} object store requests per second, over 4 million per day."
          runbook: docs/runbooks/bill-too-high.md
