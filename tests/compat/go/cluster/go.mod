module quicraft/cluster

go 1.27
