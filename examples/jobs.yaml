# A scheduled job and two manual jobs. They run as host processes, so they need no Docker.
#
#     skep local up examples/jobs.yaml
#     skep -p reports run send     # runs "collect" first
#     skep -p reports runs
name: reports
jobs:
  heartbeat:
    command: ["date"]
    triggers:
      schedule:
        - cron: "* * * * *"
          missed_fires: skip
  collect:
    command: ["echo", "collected"]
    triggers: {manual: true}
  send:
    command: ["echo", "sent"]
    depends_on: [collect]
    triggers: {manual: true}
    x-time-limit: 1m
