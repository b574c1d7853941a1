# A service on Kubernetes: see docs/operate/kubernetes.md. For state on disk, use statefulset.yaml.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 3                          # at most the partition count of the input
  minReadySeconds: 20                  # a new pod can be ready for a few heartbeats before it gets its partitions
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app: orders}
  template:
    metadata:
      labels: {app: orders}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8080"}
    spec:
      terminationGracePeriodSeconds: 30
      containers:
        - name: orders
          image: orders
          env:
            - {name: KAFKA_BROKERS, value: "kafka-0.kafka:9093,kafka-1.kafka:9093,kafka-2.kafka:9093"}
            - {name: KAFKA_CA, value: /secrets/ca.crt}
            - {name: KAFKA_USER, value: orders}
            - {name: KAFKA_PASSWORD_FILE, value: /secrets/password}
            - {name: GOMEMLIMIT, value: 900MiB}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          ports:
            - containerPort: 8080
          readinessProbe:
            httpGet: {path: /ready, port: 8080}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /alive, port: 8080}
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 1000Mi}
            limits: {memory: 1000Mi}
          volumeMounts:
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: orders-kafka}
