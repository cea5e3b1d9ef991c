module go.etcd.io/etcd/cache/v3

go 1.27.0
