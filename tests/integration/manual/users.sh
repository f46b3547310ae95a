start_cluster
mkdir photos
echo report >report.pdf
echo cat >photos/cat.jpg
head -c 1M /dev/urandom >scan.tif
